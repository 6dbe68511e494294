# An eviction waits until all other pods are ready, which means that all voters run.
# Both `update.sh` and the drain of a node depend on this budget.
# `kubectl delete pod` and a lower number of `replicas` ignore it.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: store
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: store
