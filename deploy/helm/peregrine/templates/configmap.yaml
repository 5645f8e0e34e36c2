{{- /* It takes the chart's context with one of peregrine.brokers as .broker. */}}
{{- define "peregrine.configMap" }}
{{- $name := include "peregrine.name" . }}
{{- $broker := .broker }}
{{- $domain := printf "%s-pods.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain }}
{{- $hosts := list }}
{{- $first := list }}
{{- $controllers := list }}
{{- range $i := until 3 }}
  {{- $hosts = append $hosts (printf "%s-%d.%s" $broker.set $i $domain) }}
  {{- $first = append $first (printf "%s-%d.%s" $name $i $domain) }}
  {{- $controllers = append $controllers (printf "n%d-%s:9878" $i (last $first)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $broker.set }}
  {{- include "peregrine.metadata" $ | nindent 2 }}
data:
  {{- range $i, $host := $hosts }}
  {{ $broker.set }}-{{ $i }}.conf: |
    brokerName={{ $broker.name }}
    enableControllerMode=true
    {{- /* Without this key, a pod that has lost its volume would count as a fourth replica, since it gets a new id. */}}
    totalReplicas=3
    {{- if $broker.further }}
    controllerAddr={{ join ":9878;" $first }}:9878
    brokerHeartbeatInterval=500
    controllerHeartBeatTimeoutMills=3000
    peregrine.namesrvListen=off
    namesrvAddr={{ join ":9876;" $first }}:9876
    {{- else }}
    enableControllerInNamesrv=true
    controllerDLegerGroup={{ $name }}
    controllerDLegerPeers={{ join ";" $controllers }}
    controllerDLegerSelfId=n{{ $i }}
    peregrine.namesrvListen=9876
    namesrvAddr=127.0.0.1:9876{{ range without $hosts $host }};{{ . }}:9876{{ end }}
    {{- end }}
    peregrine.haAllow={{ join "," $hosts }}
    peregrine.grpcListen=8081
    peregrine.grpcAdvertise={{ include "peregrine.grpcAddress" $ }}
    remotingListenPort=8080
    remotingAccessAddr={{ include "peregrine.remotingAddress" $ }}
    peregrine.graceMs={{ mul $.Values.graceSeconds 1000 }}
    {{- with include "peregrine.eventLoops" $ }}
    peregrine.eventLoops={{ . }}
    {{- end }}
    {{- if $.Values.auth.existingSecret }}
    authenticationEnabled=true
    authorizationEnabled=true
    peregrine.listingsNeedUser=true
    {{- end }}
    {{- if $.Values.tls.existingSecret }}
    tls.test.mode.enable=false
    tls.server.certPath=/etc/peregrine/tls/tls.crt
    tls.server.keyPath=/etc/peregrine/tls/tls.key
    {{- end }}
    {{- range $key, $value := $.Values.config }}
    {{- $text := include "peregrine.configValue" $value }}
    {{- /* A tier belongs to one broker name. With the same prefix, only the first broker name to start could upload. */}}
    {{- if and (eq $key "peregrine.tier") $text $broker.further }}
      {{- $text = printf "%s/%s" (trimSuffix "/" $text) $broker.name }}
    {{- end }}
    {{ $key }}={{ $text }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
---
{{- include "peregrine.configMap" (set (omit $ "broker") "broker" $broker) }}
{{- end }}
