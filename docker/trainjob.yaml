# Two nodes on Kubernetes, started by Kubeflow Trainer v2:
#
#   kubectl create secret generic tfdist --from-literal=key=$(openssl rand -hex 32)
#   kubectl apply -f docker/trainjob.yaml
#   kubectl logs -f -l jobset.sigs.k8s.io/jobset-name=tfdist
#
# With an image of docker/Dockerfile.gpu add `nvidia.com/gpu: N` to the limits. For one process per GPU, the command is
# [tfdist, run, -np, "N", examples/mnist.py].
# InfiniBand, RoCE and EFA need locked memory: set LimitMEMLOCK=infinity for the nodes' container runtime. IPC_LOCK helps only root.
# A preempted job saves to the claim tfdist-checkpoints, which must exist, be ReadWriteMany, and be writable by user 1000.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: tfdist
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    # This policy gives each pod its rank and the master's address. The image needs no PyTorch.
    torch: {}
  template:
    spec:
      failurePolicy:
        maxRestarts: 3
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              backoffLimit: 0  # when one pod fails, all restart together
              template:
                metadata:
                  annotations:
                    # A proxy beside the worker would stand between the ranks.
                    sidecar.istio.io/inject: "false"
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 30
                  containers:
                    - name: node  # Trainer looks for this name
                      image: tfdist
                      securityContext:
                        runAsUser: 1000
                        runAsNonRoot: true
                      env:
                        # Required, since pods know no host but the master: see SECURITY.md.
                        - {name: TFDIST_KEY, valueFrom: {secretKeyRef: {name: tfdist, key: key}}}
                      volumeMounts:
                        - {name: shared-memory, mountPath: /dev/shm}
                        - {name: checkpoints, mountPath: /checkpoints}
                  volumes:
                    # Kubernetes gives 64 MiB, which is too little for NCCL between the GPUs of a pod.
                    - name: shared-memory
                      emptyDir: {medium: Memory, sizeLimit: 1Gi}
                    - name: checkpoints
                      persistentVolumeClaim: {claimName: tfdist-checkpoints}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: tfdist
spec:
  runtimeRef:
    kind: TrainingRuntime
    name: tfdist
  trainer:
    numNodes: 2
    command: [python, examples/mnist.py]
    args: [--checkpoints, /checkpoints/mnist]
    resourcesPerNode:
      limits: {cpu: "4", memory: 8Gi}
