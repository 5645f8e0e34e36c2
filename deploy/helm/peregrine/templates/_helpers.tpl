{{/* Kubernetes appends 11 characters to the name of a StatefulSet in a label of at most 63. */}}
{{- define "peregrine.name" -}}
{{- $name := ternary .Release.Name (printf "%s-peregrine" .Release.Name) (contains "peregrine" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "peregrine.selector" -}}
app.kubernetes.io/name: peregrine
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The broker names as a YAML list, each with the name of its StatefulSet. */}}
{{- define "peregrine.brokers" -}}
- {name: {{ .Values.brokerName | quote }}, set: {{ include "peregrine.name" . }}, further: false}
{{- range $letter := slice (splitList "" "abcdefghijklmnopqrstuvwxyz") 1 (int .Values.brokerNames) }}
  {{- if eq (print "broker-" $letter) (toString $.Values.brokerName) }}
    {{- fail (printf "brokerName must not be broker-%s, which is one of the further names" $letter) }}
  {{- end }}
- {name: broker-{{ $letter }}, set: {{ include "peregrine.name" $ | trunc 50 }}-{{ $letter }}, further: true}
{{- end }}
{{- end }}

{{/*
Narrows a selector to the pods of one of peregrine.brokers. Those of the first have no label of their own, because the selector of
an existing StatefulSet cannot change.
*/}}
{{- define "peregrine.ofBroker" -}}
matchExpressions:
  {{- if .further }}
  - {key: peregrine/broker, operator: In, values: [{{ .name }}]}
  {{- else }}
  - {key: peregrine/broker, operator: DoesNotExist}
  {{- end }}
{{- end }}

{{- define "peregrine.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "peregrine.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "peregrine.clientHost" -}}
{{- $service := printf "%s.%s.svc.%s" (include "peregrine.name" .) .Release.Namespace .Values.clusterDomain -}}
{{- .Values.service.advertisedHost | default $service -}}
{{- end }}

{{/* These two are the addresses of the Service, as a client must use them. */}}
{{- define "peregrine.remotingAddress" -}}
{{ include "peregrine.clientHost" . }}:{{ (.Values.service.nodePorts).remoting | default 8080 }}
{{- end }}

{{- define "peregrine.grpcAddress" -}}
{{ include "peregrine.clientHost" . }}:{{ (.Values.service.nodePorts).grpc | default 8081 }}
{{- end }}

{{/* This is empty unless ACL 2.0 or ACL 1.0 is on. */}}
{{- define "peregrine.hasACL" -}}
{{- if or .Values.auth.existingSecret (eq ((.Values.config).aclEnable | toString | lower) "true") }}true{{ end -}}
{{- end }}

{{/* What both containers have in common. It ends with the list of variables, which the caller may continue. */}}
{{- define "peregrine.container" -}}
{{- $hint := "set image.repository and image.tag to an image that was built from deploy/Dockerfile" -}}
image: "{{ required $hint .Values.image.repository }}:{{ required $hint .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
env:
  - name: POD_NAME
    valueFrom:
      fieldRef:
        fieldPath: metadata.name
  - name: POD_IP
    valueFrom:
      fieldRef:
        fieldPath: status.podIP
{{- end }}

{{/* A value under config as text. Helm reads numbers as floats, and would print a large number with an exponent. */}}
{{- define "peregrine.configValue" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- /*
The number of event loops for a pod that has a CPU request but no limit, or nothing. The broker cannot see a request, and would start a
loop for every second CPU of the whole node. It gets one for every second CPU that it has requested, and at least two.
*/}}
{{- define "peregrine.eventLoops" }}
{{- $resources := default dict .Values.resources }}
{{- $request := toString (default "" (get (default dict $resources.requests) "cpu")) }}
{{- $hasLimit := get (default dict $resources.limits) "cpu" }}
{{- if and $request (not $hasLimit) (not (hasKey (default dict .Values.config) "peregrine.eventLoops")) }}
  {{- $cpus := float64 (trimSuffix "m" $request) }}
  {{- if hasSuffix "m" $request }}{{ $cpus = divf $cpus 1000 }}{{ end }}
  {{- min 256 (max 2 (div (int $cpus) 2)) }}
{{- end }}
{{- end }}

{{/* This is empty if the values give the pods an identity. The Secret under auth may have one too, which only the pods can see. */}}
{{- define "peregrine.generatesSecret" -}}
{{- $identityKeys := "peregrine\\.(clusterSecret|previousClusterSecret|nodeCertPath)" }}
{{- if not (or .Values.cluster.existingSecret (regexMatch $identityKeys (keys (.Values.config | default dict) | join " "))) }}true{{ end -}}
{{- end }}

{{/*
How the pods use the generated secret: "demanded" or "offered". A pod that demands the secret does not accept a running pod without
it, so a rolling update would stop at its first pod. The pods therefore only offer the secret until all of them have it, and the next
upgrade demands it. Pods with ACL have always had an identity.
*/}}
{{- define "peregrine.secretStage" -}}
{{- $stage := "demanded" }}
{{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
  {{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace $broker.set }}
    {{- $running := dig "spec" "template" "metadata" "annotations" "peregrine/cluster-secret" "" . }}
    {{- $isRolledOut := eq (dig "status" "currentRevision" "" .) (dig "status" "updateRevision" "" .) }}
    {{- $mayLackIt := or (not $running) (and (eq $running "offered") (not $isRolledOut)) }}
    {{- if and $mayLackIt (not $.Values.auth.existingSecret) }}
      {{- $stage = "offered" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if include "peregrine.generatesSecret" . }}{{ $stage }}{{ end -}}
{{- end }}
