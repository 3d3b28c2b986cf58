#!/bin/bash
# Usage: sbatch examples/slurm/multinode.sbatch INVITE_FILE [JOIN FLAGS, such as --data-dir /data/corpus]
# One learner on all GPUs of several nodes. Submit it from a shared folder, with torchrun on PATH.
#SBATCH --job-name=geo-diloco
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gres=gpu:8
#SBATCH --cpus-per-task=32
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --open-mode=append
set -u

invite=${1:?give a file that holds the invite}
shift

# USR1 announces the time limit. This scancel signals the job's steps, but not this script.
requeue=false
trap 'requeue=true; scancel --signal=TERM "$SLURM_JOB_ID"' USR1
trap 'requeue=false' TERM

# Each rank's threads. Unlike --threads, this leaves rank 0 free to tokenise on the node's other cores.
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-4}

# This script runs on the first node. A requeued job keeps its id, so it finds its checkpoint.
# Both limits on leaving fit the notice of --signal. A preemption gives only the cluster's GraceTime and KillWait.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=115
srun --wait 120 --cpus-per-task "${SLURM_CPUS_PER_TASK:-1}" \
    torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "${RANKS_PER_NODE:-gpu}" --max-restarts 10 \
    --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$(hostname):29400" \
    -m geo_diloco join "$invite" --parallel fsdp \
    --run-dir "geo-diloco-$SLURM_JOB_ID" --no-elector --leave-within 110s --exit-with-run "$@" &
step=$!

# A trapped signal interrupts `wait`.
while kill -0 "$step" 2>/dev/null; do
    wait "$step"
done
wait "$step"
status=$?

if "$requeue"; then
    scontrol requeue "$SLURM_JOB_ID" || exit
fi
exit "$status"
