# Nodes with keys and HTTPS. docs/kubernetes.md has the steps to install and to scale them.
apiVersion: v1
kind: Secret
metadata:
  name: coterie-keys
# No key is shipped, and applying this file keeps yours. It needs an entry POD.key for each pod.
type: Opaque
---
apiVersion: v1
kind: Service
metadata:
  name: coterie
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers, so they need DNS records before.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: coterie}
  ports:
    - {name: client, port: 7001}
    - {name: peer, port: 7101}
    - {name: publish, port: 7201}
    - {name: https, port: 8001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coterie
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: coterie}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coterie
spec:
  serviceName: coterie
  # This alone does not change the membership: see "Scale the StatefulSet" in docs/kubernetes.md.
  replicas: 3
  # OrderedReady would wait forever: the first node cannot become ready alone.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: coterie}
  template:
    metadata:
      labels: {app.kubernetes.io/name: coterie}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          # DoNotSchedule is stricter, but starts no pod on machines without that label.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: coterie}
      affinity:
        podAntiAffinity:
          # Two pods on one machine could hold two of a partition's three copies.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: coterie}
      containers:
        - name: coterie
          image: coterie:latest  # build docker/Dockerfile, push it and name it here
          imagePullPolicy: IfNotPresent
          # A pod beyond the first three lists itself, so scaling restarts no other pod. It does not
          # use --join, with which a removed pod would add itself again once its volume is empty.
          command:
            - sh
            - -c
            - |
              case $COTERIE_PEERS in
                *"$COTERIE_NAME="*) ;;
                *) COTERIE_PEERS="$COTERIE_PEERS, $COTERIE_NAME=$POD_ADDRESS" ;;
              esac
              exec coterie node
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: COTERIE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: COTERIE_ZONE  # Kubernetes 1.35 copies this label from the pod's machine
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: POD_ADDRESS
              value: $(COTERIE_NAME).coterie.$(NAMESPACE).svc:7001
            - name: COTERIE_PEERS  # the nodes that create the cluster; beyond five pods, list a majority
              value: >-
                coterie-0=coterie-0.coterie.$(NAMESPACE).svc:7001,
                coterie-1=coterie-1.coterie.$(NAMESPACE).svc:7001,
                coterie-2=coterie-2.coterie.$(NAMESPACE).svc:7001
            - {name: COTERIE_KEYS, value: /etc/coterie/node.key}
            - {name: COTERIE_DATA, value: /data/node}
            - {name: COTERIE_HTTP_PORT, value: "8001"}
            - {name: COTERIE_HTTP_HOSTS, value: coterie.$(NAMESPACE).svc}
            - {name: COTERIE_HTTP_TLS_CERT, value: /etc/coterie-tls/tls.crt}
            - {name: COTERIE_HTTP_TLS_KEY, value: /etc/coterie-tls/tls.key}
            # These keep the container well within its memory. Backlogs go to the volume.
            - {name: COTERIE_QUEUE_MEMORY_BYTES, value: 256MiB}
            - {name: COTERIE_CACHE_MEMORY_BYTES, value: 256MiB}
            - {name: COTERIE_ENDPOINTS, value: $(COTERIE_PEERS)}  # for kubectl exec
          ports:
            - {name: client, containerPort: 7001}
            - {name: peer, containerPort: 7101}
            - {name: publish, containerPort: 7201}
            - {name: https, containerPort: 8001}
          # The probes need no token, and /live needs no quorum.
          startupProbe:
            httpGet: {scheme: HTTPS, port: https, path: /live}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 1200  # an hour: the ports open only when the data is loaded
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /live}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /health}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:  # no CPU limit: throttling causes elections
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - name: keys  # only the pod's own. A changed key needs a restart of the pod.
              mountPath: /etc/coterie/node.key
              subPathExpr: $(COTERIE_NAME).key
              readOnly: true
            - {name: tls, mountPath: /etc/coterie-tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: keys
          secret:
            secretName: coterie-keys
            defaultMode: 288  # 0440
        - name: tls
          secret: {secretName: coterie-tls, defaultMode: 288}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}  # about 8 GiB of it for backlogs
