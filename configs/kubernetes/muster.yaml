# muster for 'kubectl apply -f': replace "muster:latest", twice, with your image. See docs/admin/kubernetes.md.
# Generated from the chart by 'make manifest'.
---
apiVersion: v1
kind: Namespace
metadata:
  name: muster
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: muster-node
  namespace: muster
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: muster-issuer
  namespace: muster
---
# The issuer stores the cluster's CA and gossip key here.
apiVersion: v1
kind: Secret
metadata:
  name: muster-ca
  namespace: muster
type: Opaque
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: muster
  namespace: muster
data:
  agent.yaml: |
    agent:
      metrics: 127.0.0.1:9464
    containerd:
      disk-limit: 80
    mirror:
      listen: 127.0.0.1:746
    network:
      gossip-port: 7466
---
# The issuer publishes here what nodes need to join. Nodes take its deletion for the removal of muster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: muster-cluster
  namespace: muster
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: muster-issuer
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: muster-issuer
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: muster-issuer}
subjects:
  - kind: ServiceAccount
    name: muster-issuer
    namespace: muster
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: muster-node
  namespace: muster
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [muster-cluster], verbs: [list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: muster-issuer
  namespace: muster
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [muster-ca], verbs: [get, patch]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [muster-cluster], verbs: [list, watch, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: muster-node
  namespace: muster
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: muster-node}
subjects:
  - kind: ServiceAccount
    name: muster-node
    namespace: muster
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: muster-issuer
  namespace: muster
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: muster-issuer}
subjects:
  - kind: ServiceAccount
    name: muster-issuer
    namespace: muster
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: muster
  namespace: muster
spec:
  selector:
    matchLabels:
      app: muster
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        app: muster
      annotations:
        checksum/config: "454f13eebe9e72a13c427c840e99ed19eafcfc0411709ac632c4ac7c0a2be1e0"
    spec:
      serviceAccountName: muster-node
      hostNetwork: true
      hostPID: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      affinity: {}
      imagePullSecrets: []
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      tolerations:
      - operator: Exists
      containers:
        - name: node
          image: "muster:latest"
          imagePullPolicy: IfNotPresent
          args:
            - kubernetes
            - node
            - --config=/etc/muster/agent.yaml
            - --name=$(NODE_NAME)
            - --ip=$(NODE_IP)
            - --pod-name=$(POD_NAME)
            - --pod-uid=$(POD_UID)
            - --pod-image=muster
            - --probe=127.0.0.1:7467
            - --snapshotter=true
            - --install-dir=/opt/muster
            - --containerd-config=/etc/containerd/config.toml
            - --containerd-unit=containerd.service
            - --uninstall-after=10m
            - --fail-open-after=2m
            - --image-timeout=10m
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            # The node's socket, also for 'kubectl exec'.
            - {name: MUSTER_AGENT_SOCKET, value: /proc/1/root/run/muster/agent.sock}
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 7467, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: config, mountPath: /etc/muster, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/muster, readOnly: true}
      volumes:
        - name: config
          configMap: {name: muster}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: muster-issuer, expirationSeconds: 600, path: token}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: muster-issuer
  namespace: muster
spec:
  replicas: 1
  # An upgrade that fails must leave an issuer, or new nodes would keep their taint.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app: muster-issuer
  template:
    metadata:
      labels:
        app: muster-issuer
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      serviceAccountName: muster-issuer
      enableServiceLinks: false
      imagePullSecrets: []
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-cluster-critical
      tolerations:
        - {key: "startup-taint.cluster-autoscaler.kubernetes.io/muster", operator: Exists}
        # Nodes whose taints it should remove wait while it is on a failed node.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - effect: NoSchedule
          key: node-role.kubernetes.io/control-plane
          operator: Exists
        - key: CriticalAddonsOnly
          operator: Exists
      containers:
        - name: issuer
          image: "muster:latest"
          imagePullPolicy: IfNotPresent
          args:
            - kubernetes
            - issuer
            - --dir=/ca
            - --ip=$(POD_IP)
            - --port=7465
            - --life=30d
            - --taint=startup-taint.cluster-autoscaler.kubernetes.io/muster
            - --taint-timeout=10m
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: issuer, containerPort: 7465}
          readinessProbe:
            tcpSocket: {port: issuer}
            periodSeconds: 2
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: ca, mountPath: /ca}
      volumes:
        - name: ca
          emptyDir: {medium: Memory}
