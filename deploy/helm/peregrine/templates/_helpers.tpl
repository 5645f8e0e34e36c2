{{/* Kubernetes appends 11 characters to the name of a StatefulSet in a label of at most 63. */}}
{{- define "peregrine.name" -}}
{{- $name := ternary .Release.Name (printf "%s-peregrine" .Release.Name) (contains "peregrine" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "peregrine.selector" -}}
app.kubernetes.io/name: peregrine
app.kubernetes.io/instance: {{ .Release.Name | quote }}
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

{{/* What both containers have in common. */}}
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
