{{/*
A value that would have no effect fails the installation. Otherwise Helm would report success, and an operator could believe that
TLS is enforced, for example, while it is not. values.schema.json checks the names and the types of the values. The templates in this
file check the rest.
*/}}
{{- define "peregrine.check" }}
{{- include "peregrine.checkConfig" . }}
{{- include "peregrine.checkService" . }}
{{- include "peregrine.checkIdentity" . }}
{{- include "peregrine.checkRunningPods" . }}
{{- include "peregrine.checkReadyPods" . }}
{{- include "peregrine.checkMonitoring" . }}
{{- include "peregrine.checkPods" . }}
{{- end }}

{{/*
Like Apache RocketMQ, the broker only warns of most unknown keys in its file, and a pod's log is seldom read. An invalid value would stop
a pod in the middle of an update. So the chart checks both against keys.json, which "make generate" writes from the broker's keys.
*/}}
{{- define "peregrine.checkConfig" }}
{{- $known := .Files.Get "keys.json" | fromJson }}
{{- $owned := include "peregrine.ownedKeys" . | fromYaml }}
{{- range $key, $value := .Values.config }}
  {{- $rule := get $known $key }}
  {{- $text := include "peregrine.configValue" $value }}
  {{- if and (kindIs "map" $value) (not $rule) }}
    {{- fail (printf "config.%s is a map, but broker.conf has no nested keys; write each key with its dots, as in \"tls.server.mode: enforcing\" in a file, or --set 'config.tls\\.server\\.mode=enforcing'" $key) }}
  {{- else if hasKey $owned $key }}
    {{- fail (printf "config must not have the key %s, because the chart decides that setting; %s" $key (get $owned $key | default "remove it")) }}
  {{- else if not $rule }}
    {{- fail (printf "config has the key %s, which has no effect in peregrine; remove it, or use its spelling in docs/reference/configuration.md" $key) }}
  {{- end }}
  {{- $isNumber := and (hasKey $rule "min") (ne $text "auto") }}
  {{- $isOutOfRange := and $isNumber (or (lt (int64 $text) (int64 $rule.min)) (gt (int64 $text) (int64 $rule.max))) }}
  {{- $isList := kindIs "slice" $value }}
  {{- if or $isList $isOutOfRange (kindIs "invalid" $value) (not (regexMatch $rule.pattern $text)) }}
    {{- fail (printf "config has %s: %s, but that key takes %s" $key $text $rule.expect) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The keys on which the chart's objects rely, or which the pods' arguments override, each with the remedy if there is any. */}}
{{- define "peregrine.ownedKeys" }}
{{- range splitList " " "brokerId brokerRole brokerIP1 bindAddress listenPort haListenPort remotingListenPort storePathRootDir totalReplicas" }}
{{ . }}: ""
{{- end }}
{{- range splitList " " "enableControllerMode enableControllerInNamesrv controllerDLegerPeers controllerDLegerSelfId" }}
{{ . }}: ""
{{- end }}
{{- range splitList " " "haMasterAddress enableDLegerCommitLog dLegerPeers dLegerGroup dLegerSelfId fetchNamesrvAddrByAddressServer" }}
{{ . }}: ""
{{- end }}
{{- range splitList " " "hosts http advertise dev namesrvListen grpcListen" }}
peregrine.{{ . }}: ""
{{- end }}
brokerName: set the chart's value brokerName instead
peregrine.graceMs: set graceSeconds instead
{{- /* A volume that has needed a password is served without one only if this key is false. */}}
{{- if or .Values.auth.existingSecret (ne ((.Values.config).authenticationEnabled | toString) "false") }}
authenticationEnabled: set auth.existingSecret to turn ACL on, or remove that value to turn ACL off
{{- end }}
{{- if .Values.cluster.existingSecret }}
peregrine.clusterSecretFile: remove it, or remove cluster.existingSecret
{{- end }}
{{- if .Values.tls.existingSecret }}
tls.server.certPath: remove it, or remove tls.existingSecret
tls.server.keyPath: remove it, or remove tls.existingSecret
{{- end }}
{{- end }}

{{- define "peregrine.checkService" }}
{{- $service := .Values.service }}
{{- $ports := $service.nodePorts | default dict }}
{{- if eq $service.type "NodePort" }}
  {{- if not (and $service.advertisedHost $ports.remoting $ports.grpc) }}
    {{- fail "with service.type=NodePort the routes must name a node and its ports; set service.advertisedHost, service.nodePorts.remoting and service.nodePorts.grpc" }}
  {{- end }}
{{- else if $ports }}
  {{- fail "service.nodePorts has no effect unless service.type is NodePort; set that type, or remove the ports" }}
{{- end }}
{{- if and (ne $service.type "ClusterIP") (not (include "peregrine.hasACL" .)) (not $service.allowAnonymous) }}
  {{- fail (printf "with service.type=%s and without ACL, anyone who reaches the Service could send to and read every topic; set auth.existingSecret, as in docs/operate/lock-down-kubernetes.md, or set service.allowAnonymous=true if only a trusted network reaches the Service" $service.type) }}
{{- end }}
{{- if and .Values.networkPolicy.adminFrom (not .Values.networkPolicy.enabled) }}
  {{- fail "networkPolicy.adminFrom has no effect while networkPolicy.enabled is false; enable the policy, or remove the peers" }}
{{- end }}
{{- end }}

{{/* A replica with ACL or enforced TLS accepts only the pods that can prove that they are members of the cluster. */}}
{{- define "peregrine.checkIdentity" }}
{{- $config := .Values.config | default dict }}
{{- $mode := get $config "tls.server.mode" }}
{{- if and .Values.tls.existingSecret (eq $mode "disabled") }}
  {{- fail "tls.existingSecret has no effect while config has tls.server.mode: disabled; remove one of the two" }}
{{- end }}
{{- $hasACL := include "peregrine.hasACL" . }}
{{- range $key := list "initAuthenticationUser" "authorizationEnabled" "migrateAuthFromV1Enabled" }}
  {{- $isOn := not (has (get $config $key | toString | lower) (list "" "false")) }}
  {{- if and $isOn (not $hasACL) }}
    {{- fail (printf "config has the key %s, which has no effect while ACL is off; set auth.existingSecret to turn ACL on, as in docs/operate/lock-down-kubernetes.md" $key) }}
  {{- end }}
{{- end }}
{{- if and (or $hasACL (eq $mode "enforcing")) (eq (include "peregrine.secretStage" .) "offered") }}
  {{- fail "with ACL or enforced TLS the pods must verify each other, but the running pods have no cluster secret yet; first upgrade without that key under config, and wait until all pods are replaced" }}
{{- end }}
{{- end }}

{{/*
A secured pod and a plain pod do not accept each other. So a rolling update that secures a release would stop at its first pod, which
never becomes ready, while the other pods go on serving everyone.
*/}}
{{- define "peregrine.checkRunningPods" }}
{{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
  {{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace $broker.set }}
    {{- $volumes := dict }}
    {{- range .spec.template.spec.volumes }}
      {{- $_ := set $volumes .name true }}
    {{- end }}
    {{- range $value := list "auth" "cluster" }}
      {{- $isWanted := get $.Values $value | dig "existingSecret" "" | empty | not }}
      {{- if ne $isWanted (hasKey $volumes $value) }}
        {{- fail (printf "%s.existingSecret cannot be added or removed while the pods run, because secured and plain pods do not accept each other. Nothing was changed. Stop all pods with \"kubectl -n %s delete statefulset -l app.kubernetes.io/instance=%s,app.kubernetes.io/name=peregrine --cascade=foreground\", which keeps their volumes, and then repeat this command; see docs/operate/lock-down-kubernetes.md" $value $.Release.Namespace $.Release.Name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The pods of a StatefulSet that are not ready. The argument is a list of the root and the name of the StatefulSet. */}}
{{- define "peregrine.unreadyPods" }}
{{- $unready := list }}
{{- range $i := until 3 }}
  {{- $name := printf "%s-%d" (last $) $i }}
  {{- $pod := lookup "v1" "Pod" (first $).Release.Namespace $name }}
  {{- $isReady := false }}
  {{- range dig "status" "conditions" list $pod }}
    {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
  {{- end }}
  {{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}
    {{- $unready = append $unready $name }}
  {{- end }}
{{- end }}
{{- toYaml $unready }}
{{- end }}

{{/*
With podManagementPolicy Parallel, an update deletes pod 2 without regard to the other pods or to the disruption budget. If pod 0 or 1
is down, sends would fail. An update while pod 2 itself is down stops no further pod.
*/}}
{{- define "peregrine.checkReadyPods" }}
{{- if not .Values.upgradeWithUnreadyPods }}
  {{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
    {{- $unready := include "peregrine.unreadyPods" (list $ $broker.set) | fromYamlArray }}
    {{- if and $.Release.IsUpgrade $unready (not (has (print $broker.set "-2") $unready)) }}
      {{- fail (printf "the upgrade would stop %s-2 while %s is not ready, so sends would fail. Nothing was changed. Repeat this command when all pods are ready, or accept the pause with --set upgradeWithUnreadyPods=true" $broker.set (first $unready)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "peregrine.checkMonitoring" }}
{{- $monitor := .Values.podMonitor }}
{{- $endpoint := $monitor.endpoint | default dict }}
{{- $config := .Values.config | default dict }}
{{- $needsLogin := and .Values.auth.existingSecret (not (contains "/metrics" (get $config "authenticationWhitelist"))) }}
{{- if not $monitor.enabled }}
  {{- if or $monitor.labels $endpoint }}
    {{- fail "podMonitor.labels and podMonitor.endpoint have no effect while podMonitor.enabled is false; enable the PodMonitor, or remove them" }}
  {{- end }}
{{- else if and .Values.networkPolicy.enabled (not .Values.networkPolicy.adminFrom) }}
  {{- fail "the NetworkPolicy would keep Prometheus from reading the metrics; add its pods or its namespace to networkPolicy.adminFrom" }}
{{- else if and $needsLogin (not $endpoint.basicAuth) }}
  {{- fail "with ACL, Prometheus needs a user to read the metrics; set podMonitor.endpoint.basicAuth, as in docs/reference/chart.md" }}
{{- else if and (eq (get $config "tls.server.mode") "enforcing") (ne (lower (get $endpoint "scheme")) "https") }}
  {{- fail "with enforced TLS, Prometheus needs TLS to read the metrics; set podMonitor.endpoint.scheme to https, as in docs/reference/chart.md" }}
{{- end }}
{{- end }}

{{- define "peregrine.checkPods" }}
{{- if and .Values.serviceAccount.existingName .Values.serviceAccount.annotations }}
  {{- fail "serviceAccount.annotations has no effect on an existing account; annotate that account itself, or remove serviceAccount.existingName" }}
{{- end }}
{{- range $label := list "app.kubernetes.io/name" "app.kubernetes.io/instance" "peregrine/broker" "peregrine/namesrv" }}
  {{- if hasKey ($.Values.podLabels | default dict) $label }}
    {{- fail (printf "podLabels must not have %s, because the Services find the pods by that label; use another label" $label) }}
  {{- end }}
{{- end }}
{{- end }}
