"""The environment that each platform documents for one node of a job, from its hosts and a port."""

import json


def sagemaker(hosts, rank, port):
    return {"SM_HOSTS": json.dumps(hosts), "SM_CURRENT_HOST": hosts[rank]}


def skypilot(hosts, rank, port):
    return {
        "SKYPILOT_NODE_IPS": "\n".join(hosts),
        "SKYPILOT_NODE_RANK": str(rank),
        "SKYPILOT_NUM_NODES": str(len(hosts)),
        "SKYPILOT_TASK_ID": f"sky-train-{port}",
    }


def trainjob(hosts, rank, port):
    return {
        "PET_NNODES": str(len(hosts)),
        "PET_NPROC_PER_NODE": "auto",
        "PET_NODE_RANK": str(rank),
        "PET_MASTER_ADDR": hosts[0],
        "PET_MASTER_PORT": str(port),
    }


def generic(hosts, rank, port):
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(hosts)),
        "MASTER_ADDR": hosts[0],
        "MASTER_PORT": str(port),
    }


def pytorchjob(hosts, rank, port):
    # The operator multiplies WORLD_SIZE by nprocPerNode, but not RANK.
    per_node = {"PET_NPROC_PER_NODE": "8", "WORLD_SIZE": str(8 * len(hosts))}
    return trainjob(hosts, rank, port) | generic(hosts, rank, port) | per_node


def tfjob(hosts, rank, port):
    workers = [f"{host}:{port}" for host in hosts]
    config = {"cluster": {"worker": workers}, "task": {"type": "worker", "index": rank}}
    return {"TF_CONFIG": json.dumps(config)}


def srun(hosts, rank, port):
    return {
        "SLURM_JOB_NODELIST": ",".join(hosts),
        "SLURM_NTASKS": str(len(hosts)),
        "SLURM_PROCID": str(rank),
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NODELIST": ",".join(hosts),
        "SLURM_STEP_NUM_TASKS": str(len(hosts)),
        "SLURM_STEP_RESV_PORTS": str(port),
        "SLURM_STEP_TASKS_PER_NODE": f"1(x{len(hosts)})",
    }


def srun_pmix(hosts, rank, port):
    return srun(hosts, rank, port) | {"PMIX_RANK": str(rank), "PMIX_NAMESPACE": "slurm"}


def required_key(platform):
    """The key that a user must set on this platform, if its nodes are different hosts."""
    return {"TFDIST_KEY": "from a secret"} if platform in (trainjob, pytorchjob) else {}


LOOPBACK_HOSTS = ["127.0.0.1", "127.0.0.2"]
WITH_MASTER = [sagemaker, skypilot, trainjob, pytorchjob, generic]
PLATFORMS = [*WITH_MASTER, tfjob, srun]
