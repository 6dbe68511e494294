# The replicas of a service that embeds quorate. docs/guides/kubernetes.md describes what it must provide.
# After you edit the manifests, `validate.sh` checks them with a real API server.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: store
spec:
  # Scale by changing this number: `kubectl apply` reverts `kubectl scale`.
  replicas: 3
  serviceName: store
  # No pod is ready without a quorum, so a pod must not wait for the previous one to start.
  podManagementPolicy: Parallel
  # A change of the template restarts no pod: run `update.sh` after it. With `Parallel`, the
  # strategy `RollingUpdate` can stop a pod while another pod is down, which ends the quorum.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app: store
  template:
    metadata:
      labels:
        app: store
      # For a Prometheus that discovers pods by these annotations.
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7002"
    spec:
      # Longer than QUORATE_STOP_DELAY and the stop of the servers and of the node.
      terminationGracePeriodSeconds: 40
      affinity:
        podAntiAffinity:
          # One machine must not run a majority. Remove this to try the files on a single machine.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: store
      # This and the context of the container meet the Pod Security level `restricted`.
      securityContext:
        seccompProfile:
          type: RuntimeDefault
        runAsNonRoot: true
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: store
          image: registry.example/your-service:1.0
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          # For the store with about 1,000 writes a second. Add what your own service needs.
          resources:
            requests:
              cpu: 250m
              # Equal to the limit, because Kubernetes first evicts pods that exceed their request.
              memory: 512Mi
            # The node takes a third of the memory as its budget. The processor has no limit,
            # because Linux enforces one by pausing all threads, also those that commit the writes.
            # If your namespace requires such a limit, set it well above the highest use.
            limits:
              memory: 512Mi
          env:
            - name: QUORATE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # With IPv6, the address is "[$(POD_IP)]:7000".
            - name: QUORATE_ADDRESS
              value: $(POD_IP):7000
            - name: QUORATE_SEEDS
              value: store:7000
            # An empty pod does not join the cluster of another namespace, even with its Secret.
            - name: QUORATE_CLUSTER_TOKEN
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: QUORATE_DATA_DIR
              value: /var/lib/store/data
            - name: QUORATE_CREDENTIALS
              value: /etc/store/members.pem
            # Serves /metrics beside the probes. This needs the feature `prometheus` of quorate-tcp.
            # `update.sh` reads the alarms there.
            - name: QUORATE_METRICS
              value: "true"
            # Your servers continue until the services and ingresses no longer send requests here.
            - name: QUORATE_STOP_DELAY
              value: 10s
          # The dashboard listens on port 7003 of the loopback address.
          ports:
            - name: members
              containerPort: 7000
            - name: clients
              containerPort: 7001
            - name: probes
              containerPort: 7002
          # Allows 10 minutes for `open`, which reads all data.
          startupProbe:
            httpGet:
              path: /live
              port: probes
            periodSeconds: 2
            failureThreshold: 300
          # Must not depend on a quorum: a restart cannot restore one.
          livenessProbe:
            httpGet:
              path: /live
              port: probes
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The timeout is longer than the timeout of `check_readiness`.
          readinessProbe:
            httpGet:
              path: /ready
              port: probes
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          volumeMounts:
            - name: data
              mountPath: /var/lib/store
            # Without `subPath`, so that running pods receive renewed certificates.
            - name: credentials
              mountPath: /etc/store
              readOnly: true
      volumes:
        - name: credentials
          secret:
            secretName: store-credentials
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
