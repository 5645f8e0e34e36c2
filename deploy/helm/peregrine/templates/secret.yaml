{{- if include "peregrine.generatesSecret" . }}
{{- $name := printf "%s-identity" (include "peregrine.name" .) }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "peregrine.metadata" . | nindent 2 }}
# A tool that only renders the chart cannot read the installed Secret, and draws a new value each time. Kubernetes must refuse that
# value. Otherwise a pod that restarts would get another secret than its peers, and could not join them.
immutable: true
data:
  cluster-secret: {{ dig "data" "cluster-secret" (randAlphaNum 64 | b64enc) $installed }}
{{- end }}
