#!/usr/bin/env bash
# Two nodes under Slurm, one process each with all devices of its node:
#
#   sbatch docker/slurm.sbatch train.py --epochs 20
#
# Nothing but the environment is needed: tasks find each other by what srun says, and GPUs use NCCL. With SLURM_MPI_TYPE=pmix, CPUs
# use MPI, if Slurm was built with PMIx. For one process a GPU: --ntasks-per-node=8 --gpus-per-node=8. With --gpus-per-task=1,
# cgroups may keep NCCL from reaching a node's other GPUs directly.
# InfiniBand needs locked memory: if tasks inherit a low `ulimit -l`, see docs/reference/clusters.md.
#SBATCH --job-name=tfdist
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --output=%x-%j.log
# When a node fails, the job starts again, and goes on from its last file if the script has CheckpointAndResume.
#SBATCH --requeue
# Two minutes before the time limit, the tasks save and exit, and the job is requeued. Without CheckpointAndResume it ends there.
#SBATCH --signal=USR1@120
#SBATCH --open-mode=append
set -euo pipefail

# The folder of the environment in which tfdist is installed; the same on all nodes.
readonly environment=${TFDIST_ENVIRONMENT:-.venv}
export PATH="$environment/bin:$PATH" TF_CPP_MIN_LOG_LEVEL=2
# Overrides the cluster's MpiDefault.
export SLURM_MPI_TYPE="${SLURM_MPI_TYPE:-none}"
# Authenticates the tasks to each other even if the nodes share no home folder: see SECURITY.md.
export TFDIST_KEY="${TFDIST_KEY:-$(head -c 33 /dev/urandom | base64)}"

# On SIGTERM this shell must outlive the tasks, which are saving. Slurm itself requeues a preempted job, and a cancelled one is over.
terminated=0 code=0
trap 'terminated=1' TERM
# --label marks each line with its task.
srun --label --cpu-bind=none python "$@" || code=$?
if ((code == 75 && !terminated)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
