apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: muster
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels:
      app: muster
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: {{ .Values.maxUnavailable }}
  template:
    metadata:
      labels:
        app: muster
      annotations:
        checksum/config: {{ include "muster.config" . | sha256sum | quote }}
    spec:
      serviceAccountName: muster-node
      hostNetwork: true
      hostPID: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      {{- with pick .Values "affinity" "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      containers:
        - name: node
          {{- include "muster.image" . | nindent 10 }}
          args:
            - kubernetes
            - node
            - --config=/etc/muster/agent.yaml
            - --name=$(NODE_NAME)
            - --ip=$(NODE_IP)
            - --pod-name=$(POD_NAME)
            - --pod-uid=$(POD_UID)
            - --pod-image={{ .Values.image.repository }}
            - --probe=127.0.0.1:{{ .Values.probePort }}
            {{- if include "muster.scraped" . }}
            - --metrics=:{{ .Values.monitoring.podPort | default 7468 }}
            {{- end }}
            - --snapshotter={{ .Values.snapshotter }}
            - --install-dir={{ .Values.installDir }}
            - --containerd-config={{ .Values.containerd.config }}
            - --containerd-unit={{ .Values.containerd.unit }}
            - --uninstall-after={{ .Values.uninstallAfter }}
            - --fail-open-after={{ .Values.failOpenAfter }}
            {{- range $name, $value := .Values.env }}
            - {{ printf "--env=%s=%s" $name $value | replace "$" "$$" | quote }}
            {{- end }}
            - --image-timeout={{ .Values.prestage.timeout }}
            {{- range .Values.prestage.images }}
            - {{ print "--image=" . | quote }}
            {{- end }}
            {{- if .Values.prestage.pullSecret }}
            - --image-auth-file=/var/run/secrets/prestage/.dockerconfigjson
            {{- end }}
            {{- if .Values.indexSecret }}
            - --index-auth-file=/var/run/secrets/index/.dockerconfigjson
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            # The node's socket, also for 'kubectl exec'.
            - {name: MUSTER_AGENT_SOCKET, value: /proc/1/root/run/muster/agent.sock}
          {{- if include "muster.scraped" . }}
          ports:
            - {name: agent-metrics, containerPort: {{ include "muster.agentMetricsPort" . }}}
            - {name: node-metrics, containerPort: {{ .Values.monitoring.podPort | default 7468 }}}
          {{- end }}
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: {{ .Values.probePort }}, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: config, mountPath: /etc/muster, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/muster, readOnly: true}
            {{- if .Values.prestage.pullSecret }}
            - {name: prestage, mountPath: /var/run/secrets/prestage, readOnly: true}
            {{- end }}
            {{- if .Values.indexSecret }}
            - {name: index, mountPath: /var/run/secrets/index, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: muster}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: muster-issuer, expirationSeconds: 600, path: token}
        {{- with .Values.prestage.pullSecret }}
        - name: prestage
          secret: {secretName: {{ quote . }}, optional: true}
        {{- end }}
        {{- with .Values.indexSecret }}
        - name: index
          secret: {secretName: {{ quote . }}, optional: true}
        {{- end }}
