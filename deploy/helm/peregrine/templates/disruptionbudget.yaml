{{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $broker.set }}
  {{- include "peregrine.metadata" $ | nindent 2 }}
spec:
  # A send needs two replicas, and an election two controllers.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "peregrine.selector" $ | nindent 6 }}
    {{- include "peregrine.ofBroker" $broker | nindent 4 }}
{{- end }}
