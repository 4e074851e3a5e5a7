# Three nodes with keys. docs/deployment.md has the steps.
apiVersion: v1
kind: Secret
metadata:
  name: coterie-keys
# No key is shipped, and applying this file keeps yours. The pods wait until it holds node.key.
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
      # A service named coterie-http would otherwise set COTERIE_HTTP_PORT.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: coterie}
      containers:
        - name: coterie
          image: coterie:latest  # build docker/Dockerfile, push it and name it here
          imagePullPolicy: IfNotPresent
          args: [node]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: COTERIE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: COTERIE_PEERS
              value: >-
                coterie-0=coterie-0.coterie.$(NAMESPACE).svc:7001,
                coterie-1=coterie-1.coterie.$(NAMESPACE).svc:7001,
                coterie-2=coterie-2.coterie.$(NAMESPACE).svc:7001
            - {name: COTERIE_BOOTSTRAP, value: all}
            - {name: COTERIE_KEYS, value: /etc/coterie/node.key}
            - {name: COTERIE_DATA, value: /data/node}
            - {name: COTERIE_HTTP_PORT, value: "8001"}
            - {name: COTERIE_ENDPOINTS, value: $(COTERIE_PEERS)}  # for kubectl exec
          ports:
            - {name: client, containerPort: 7001}
            - {name: peer, containerPort: 7101}
            - {name: publish, containerPort: 7201}
          # HTTP listens on loopback, so the probes run inside the container. /live needs no quorum.
          startupProbe:
            exec: &live
              command:
                - python3
                - -c
                - &probe >-
                  import http.client, os, sys;
                  c = http.client.HTTPConnection("127.0.0.1", int(os.environ["COTERIE_HTTP_PORT"]));
                  c.request("GET", sys.argv[1]);
                  sys.exit(c.getresponse().status != 200)
                - /live
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 200
          livenessProbe:
            exec: *live
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            exec:
              command: [python3, -c, *probe, /health]
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:  # no CPU limit: throttling causes elections
            requests: {cpu: 500m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /etc/coterie, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: keys
          secret:
            secretName: coterie-keys
            defaultMode: 288  # 0440
            items: [{key: node.key, path: node.key}]
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
