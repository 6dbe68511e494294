# The endpoint of clients: a DNS name with the address of each ready pod.
# It has no address while the cluster has no quorum, or while the service of no pod is ready.
apiVersion: v1
kind: Service
metadata:
  name: store-clients
spec:
  # A client needs the address of each pod, so that it can choose another pod after a failure.
  clusterIP: None
  selector:
    app: store
  ports:
    - name: clients
      port: 7001
