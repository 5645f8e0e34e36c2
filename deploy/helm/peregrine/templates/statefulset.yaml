{{- include "peregrine.check" . }}
{{- $name := include "peregrine.name" . }}
{{- $secretStage := include "peregrine.secretStage" . }}
{{- range $broker := include "peregrine.brokers" . | fromYamlArray }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $broker.set }}
  {{- include "peregrine.metadata" . | nindent 2 }}
spec:
  # The configuration names three pods. To grow, raise brokerNames.
  replicas: 3
  serviceName: {{ $name }}-pods
  # No pod becomes ready alone, so they must start together. Updates still take one at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- include "peregrine.selector" . | nindent 6 }}
      {{- if $broker.further }}
      peregrine/broker: {{ $broker.name }}
      {{- end }}
  template:
    metadata:
      labels: {{- include "peregrine.selector" . | nindent 8 }}
        {{- if $broker.further }}
        peregrine/broker: {{ $broker.name }}
        {{- else }}
        peregrine/namesrv: "true"
        {{- end }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ include "peregrine.configMap" (set (omit $ "broker") "broker" $broker) | sha256sum | quote }}
        kubectl.kubernetes.io/default-container: peregrine
        {{- with $secretStage }}
        peregrine/cluster-secret: {{ . }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ add .Values.graceSeconds 30 }}
      enableServiceLinks: false
      serviceAccountName: {{ .Values.serviceAccount.existingName | default $name | quote }}
      # Kubernetes would copy the name to this older field itself, and Helm would then not remove it. After a rollback to a chart without
      # the account, no pod could be created.
      serviceAccount: {{ .Values.serviceAccount.existingName | default $name | quote }}
      automountServiceAccountToken: false
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 8 }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      {{- with .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{- include "peregrine.selector" $ | nindent 18 }}
                {{- include "peregrine.ofBroker" $broker | nindent 16 }}
      {{- end }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      initContainers:
        # The passwords join the other keys in a file, because arguments are visible on the whole machine. The last line
        # with a key wins, so the Secret comes first. Otherwise a line in the Secret could turn ACL off, or undo a key under config.
        # Unlike cat, awk ends the Secret's last line if it lacks a line break. The generated cluster secret is added unless the
        # file has an identity already.
        - name: configure
          {{- include "peregrine.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - >-
              awk 1
              {{- if .Values.auth.existingSecret }} /etc/peregrine/auth/broker.conf{{ end }}
              /etc/peregrine/pods/$(POD_NAME).conf
              > /etc/peregrine/merged/broker.conf
              {{- with $secretStage }}
              && { grep -Eq '^\s*peregrine\.(clusterSecret|nodeCertPath)' /etc/peregrine/merged/broker.conf
              || awk '{ print "peregrine.{{ eq . "offered" | ternary "previousClusterSecret" "clusterSecret" }}=" $0 }'
              /etc/peregrine/identity/cluster-secret >> /etc/peregrine/merged/broker.conf; }
              {{- end }}
          volumeMounts:
            - {name: pods, mountPath: /etc/peregrine/pods}
            - {name: merged, mountPath: /etc/peregrine/merged}
            {{- if .Values.auth.existingSecret }}
            - {name: auth, mountPath: /etc/peregrine/auth}
            {{- end }}
            {{- if $secretStage }}
            - {name: identity, mountPath: /etc/peregrine/identity}
            {{- end }}
      containers:
        - name: peregrine
          {{- include "peregrine.container" . | nindent 10 }}
            # Admin commands save their contexts here. A user id that the image does not know, as on OpenShift, would get the read-only /.
            - {name: HOME, value: /var/lib/peregrine}
            {{- if and (eq $secretStage "demanded") (not (include "peregrine.hasACL" .)) }}
            # Without users, only the identity of a node lets "peregrine controller" change anything.
            - {name: PEREGRINE_AS_NODE, value: /etc/peregrine/merged/broker.conf}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          args:
            - serve
            - --config=/etc/peregrine/merged/broker.conf
            - --store=/var/lib/peregrine/store
            - --http=0.0.0.0:10920
            # With an address instead of a name, the others reach a new master without asking DNS.
            - brokerIP1=$(POD_IP)
            {{- if .Values.cluster.existingSecret }}
            - peregrine.clusterSecretFile=/etc/peregrine/cluster/cluster-secret
            {{- end }}
          ports:
            - {name: remoting, containerPort: 8080}
            - {name: grpc, containerPort: 8081}
            - {name: namesrv, containerPort: 9876}
            - {name: controller, containerPort: 9878}
            - {name: broker, containerPort: 10911}
            - {name: ha, containerPort: 10912}
            - {name: http, containerPort: 10920}
          # This succeeds during recovery too, however long that takes, so there is no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: 10920}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            # The volumes fill together, and the Services must still lead the consumers to the pods.
            httpGet: {path: "/readyz?exclude=disk_full", port: 10920}
            periodSeconds: 1
            timeoutSeconds: 2
            # Longer than an election, and shorter than the 5 s after which a drained node sends its clients away.
            failureThreshold: 4
            # The others find a new pod's controller before the next pod may stop. Unlike minReadySeconds, this delays evictions too.
            successThreshold: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/peregrine}
            - {name: merged, mountPath: /etc/peregrine/merged, readOnly: true}
            {{- if .Values.auth.existingSecret }}
            - {name: auth, mountPath: /etc/peregrine/auth}
            {{- end }}
            {{- if .Values.cluster.existingSecret }}
            - {name: cluster, mountPath: /etc/peregrine/cluster}
            {{- end }}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/peregrine/tls}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: pods
          configMap:
            name: {{ $broker.set }}
        - name: merged
          emptyDir:
            medium: Memory
        {{- with .Values.auth.existingSecret }}
        - name: auth
          secret:
            secretName: {{ . | quote }}
        {{- end }}
        {{- with .Values.cluster.existingSecret }}
        - name: cluster
          secret:
            secretName: {{ . | quote }}
        {{- end }}
        {{- if $secretStage }}
        - name: identity
          secret:
            secretName: {{ $name }}-identity
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret:
            secretName: {{ . | quote }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
{{- end }}
{{- end }}
