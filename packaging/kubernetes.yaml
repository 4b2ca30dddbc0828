# One Folkmoot node on each host of a Kubernetes cluster. docs/cluster/install.md shows how to create the Secret.
apiVersion: v1
kind: Namespace
metadata:
  name: folkmoot
  labels:
    # The stricter levels forbid hostNetwork and hostPath.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: folkmoot
  namespace: folkmoot
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: folkmoot }
  # Restart one node at a time, so that a majority of the voters keeps running.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1 }
  minReadySeconds: 15
  template:
    metadata:
      labels: { app.kubernetes.io/name: folkmoot }
    spec:
      # The address of a pod changes at every restart. The address of its host stays, so a join string can name it.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The pod's pause container then is process 1, and reaps the orphans of check commands.
      shareProcessNamespace: true
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      # A pod reaches only the node on its own host, so a host needs one whatever its taints are.
      tolerations:
        - operator: Exists
      containers:
        - name: folkmoot
          # Replace this with the name of the image in your registry.
          image: localhost/folkmoot:0.6.0
          args:
            - run
            - --api=0.0.0.0:7117
            - --api-names=folkmoot.folkmoot.svc
            - --api-names=folkmoot.folkmoot
            # Change this name if the domain of your cluster is not cluster.local.
            - --api-names=folkmoot.folkmoot.svc.cluster.local
            # The host can also have an address for each service. Other hosts cannot reach the node there.
            - --listen=/ip4/$(HOST_IP)/tcp/7118
            - --mdns=off
            # The loopback address belongs to the host, so other programs can reach it.
            - --trust-loopback=off
          env:
            - name: HOST_IP
              valueFrom:
                fieldRef: { fieldPath: status.hostIP }
            - name: FOLKMOOT_NAME
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - name: FOLKMOOT_JOIN_FILE
              value: /run/secrets/folkmoot/join
            # The join string names only the first hosts. Through this name, a new host finds the present ones.
            - name: FOLKMOOT_JOIN
              value: folkmoot-peers.folkmoot.svc:7118
          ports:
            - { name: api, containerPort: 7117 }
            - { name: peers, containerPort: 7118 }
          # The API answers only after the node has loaded its store. This allows one hour for it.
          startupProbe:
            httpGet: { scheme: HTTPS, port: api, path: /healthz }
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: { scheme: HTTPS, port: api, path: /healthz }
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: { scheme: HTTPS, port: api, path: /readyz }
            periodSeconds: 5
            timeoutSeconds: 5
          # A node keeps all data in memory. Raise the request with your data.
          resources:
            requests: { cpu: 100m, memory: 256Mi }
          securityContext:
            # Kubernetes creates the directory on the host for root, and the image has no program to change its owner.
            runAsUser: 0
            capabilities: { drop: [ALL] }
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: data, mountPath: /var/lib/folkmoot }
            - { name: join, mountPath: /run/secrets/folkmoot, readOnly: true }
      volumes:
        # The key of the node is in this directory, so a new pod continues as the same member.
        - name: data
          hostPath: { path: /var/lib/folkmoot-kubernetes, type: DirectoryOrCreate }
        - name: join
          secret: { secretName: folkmoot, defaultMode: 256 }  # 0400
---
# Connects each pod to the Folkmoot node on its own host.
apiVersion: v1
kind: Service
metadata:
  name: folkmoot
  namespace: folkmoot
spec:
  selector: { app.kubernetes.io/name: folkmoot }
  internalTrafficPolicy: Local
  ports:
    - { name: api, port: 7117, targetPort: api }
---
# Resolves to the hosts whose nodes are ready. Do not publish the others, or two new hosts might find only each other.
apiVersion: v1
kind: Service
metadata:
  name: folkmoot-peers
  namespace: folkmoot
spec:
  selector: { app.kubernetes.io/name: folkmoot }
  clusterIP: None
  ports:
    - { name: peers, port: 7118, targetPort: peers }
