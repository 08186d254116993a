# Three nodes as a StatefulSet. They start once the secret with their cluster file exists:
#
#     synod admin cluster-file cluster.pem
#     kubectl create secret generic synod --from-file cluster.pem
#     kubectl apply -f kubernetes.yaml
#
# Clients in the cluster use https://synod:2379, with a certificate or a password.

apiVersion: v1
kind: Service
metadata:
  name: synod
  labels: { app: synod }
spec:
  selector: { app: synod }
  ports:
    - { name: client, port: 2379 }
    - { name: http, port: 7070 }
---
# DNS names for the individual nodes, which must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: synod-nodes
  labels: { app: synod }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: synod }
  ports:
    - { name: peer, port: 2380 }
---
# Evict at most one node at a time, so that two of three remain.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: synod
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: synod }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synod
  labels: { app: synod }
spec:
  serviceName: synod-nodes
  replicas: 3
  # With ordered startup, the first node would wait forever for the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: synod }
  template:
    metadata:
      labels: { app: synod }
    spec:
      # Otherwise each pod gets variables such as SYNOD_PORT for the service above.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Give the leader time to transfer leadership before it stops.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: synod }
      containers:
        - name: synod
          image: synod:latest
          imagePullPolicy: IfNotPresent
          env:
            - name: SYNOD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: SYNOD_CLUSTER_FILE
              value: /etc/synod/cluster.pem
            - name: SYNOD_CERT_HOSTS
              value: synod,synod.$(POD_NAMESPACE),synod.$(POD_NAMESPACE).svc,synod.$(POD_NAMESPACE).svc.cluster.local
            - name: SYNOD_DATA_DIR
              value: /data/node
            - name: SYNOD_LISTEN_CLIENT_URLS
              value: https://0.0.0.0:2379
            - name: SYNOD_ADVERTISE_CLIENT_URLS
              value: https://$(SYNOD_NAME).synod-nodes:2379
            - name: SYNOD_LISTEN_PEER_URLS
              value: https://0.0.0.0:2380
            - name: SYNOD_INITIAL_ADVERTISE_PEER_URLS
              value: https://$(SYNOD_NAME).synod-nodes:2380
            - name: SYNOD_LISTEN_HTTP_URLS
              value: https://0.0.0.0:7070
            - name: SYNOD_INITIAL_CLUSTER
              value: "synod-0=https://synod-0.synod-nodes:2380,\
                synod-1=https://synod-1.synod-nodes:2380,\
                synod-2=https://synod-2.synod-nodes:2380"
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: http, containerPort: 7070 }
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 10
          # There is no liveness probe. A node exits on a fatal error, and must not be killed while
          # it loads a lot of data at startup.
          resources:
            requests: { cpu: 500m, memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: cluster-file, mountPath: /etc/synod, readOnly: true }
      volumes:
        - name: cluster-file
          # The mode is 0440. The file belongs to root and to `fsGroup`.
          secret: { secretName: synod, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
