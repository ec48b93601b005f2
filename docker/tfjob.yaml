# Two workers on Kubernetes, started by Kubeflow's training operator (kubeflow.org/v1), which gives each a TF_CONFIG:
#
#   kubectl create secret generic tfdist --from-literal=key=$(openssl rand -hex 32)
#   kubectl apply -f docker/tfjob.yaml
#   kubectl logs -f tfdist-worker-0
#
# Kubeflow Trainer v2 has no TFJob: use docker/trainjob.yaml there.
# With an image of docker/Dockerfile.gpu add `nvidia.com/gpu: N` to the limits.
# InfiniBand, RoCE and EFA need locked memory: set LimitMEMLOCK=infinity for the nodes' container runtime. IPC_LOCK helps only root.
# A preempted job saves to the claim tfdist-checkpoints, which must exist, be ReadWriteMany, and be writable by user 1000.
apiVersion: kubeflow.org/v1
kind: TFJob
metadata:
  name: tfdist
spec:
  successPolicy: AllWorkers
  runPolicy:
    cleanPodPolicy: Running
    ttlSecondsAfterFinished: 3600
    backoffLimit: 7  # the operator adds up the restarts of both workers: one that dies ends the other
  tfReplicaSpecs:
    Worker:
      replicas: 2
      restartPolicy: OnFailure
      template:
        metadata:
          annotations:
            # A proxy beside the worker would stand between the ranks.
            sidecar.istio.io/inject: "false"
        spec:
          terminationGracePeriodSeconds: 30
          containers:
            - name: tensorflow  # the operator looks for this name
              image: tfdist
              securityContext:
                runAsUser: 1000
                runAsNonRoot: true
              command: [python, examples/mnist.py]
              args: [--checkpoints, /checkpoints/mnist]
              env:
                # With GPUs, TensorFlow listens too.
                - {name: TFDIST_COLLECTIVE_PORT, value: "2223"}
                # Without it, workers admit each other by their addresses: see SECURITY.md.
                - {name: TFDIST_KEY, valueFrom: {secretKeyRef: {name: tfdist, key: key, optional: true}}}
              ports:
                - {name: tfjob-port, containerPort: 2222}
                - {name: collectives, containerPort: 2223}
              volumeMounts:
                - {name: shared-memory, mountPath: /dev/shm}
                - {name: checkpoints, mountPath: /checkpoints}
              resources:
                limits: {cpu: "4", memory: 8Gi}
          volumes:
            # Kubernetes gives 64 MiB, which is too little for NCCL between the GPUs of a pod.
            - name: shared-memory
              emptyDir: {medium: Memory, sizeLimit: 1Gi}
            - name: checkpoints
              persistentVolumeClaim: {claimName: tfdist-checkpoints}
