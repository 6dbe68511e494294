# The seed: a DNS name with the address of each pod.
apiVersion: v1
kind: Service
metadata:
  name: store
spec:
  clusterIP: None
  # The pods become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    app: store
  ports:
    - name: members
      port: 7000
