apiVersion: v1
kind: Service
metadata:
  name: {{ include "peregrine.name" . }}
  {{- include "peregrine.metadata" . | nindent 2 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "peregrine.selector" . | nindent 4 }}
  # A client's calls must stay on one connection, so a service mesh may not treat them as HTTP/2.
  ports:
    - {name: remoting, port: 8080, targetPort: remoting, appProtocol: tcp}
    - {name: grpc, port: 8081, targetPort: grpc, appProtocol: tcp}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "peregrine.name" . }}-pods
  {{- include "peregrine.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # The pods need each other's names to become ready, and while they stop.
  publishNotReadyAddresses: true
  selector: {{- include "peregrine.selector" . | nindent 4 }}
  ports:
    - {name: namesrv, port: 9876, targetPort: namesrv}
    - {name: http, port: 10920, targetPort: http}
