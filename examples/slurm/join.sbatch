#!/bin/bash
# Usage: sbatch examples/slurm/join.sbatch INVITE_FILE [JOIN FLAGS, such as --data-dir /data/corpus]
# Submit it from a shared folder, with geo-diloco on PATH. Add --array=1-8 for eight learners.
#SBATCH --job-name=geo-diloco
#SBATCH --gres=gpu:1
#SBATCH --cpus-per-task=4
#SBATCH --mem=32G
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --open-mode=append
set -u

invite=${1:?give a file that holds the invite}
shift

# A requeued job keeps its id, so it finds its checkpoint.
# --leave-within fits the notice of --signal. A preemption gives only the cluster's GraceTime and KillWait.
geo-diloco join "$invite" --run-dir "geo-diloco-$SLURM_JOB_ID" \
    --threads "${SLURM_CPUS_PER_TASK:-1}" --no-elector --leave-within 110s --exit-with-run "$@" &
learner=$!

# USR1 announces the time limit. TERM means scancel or preemption, after which Slurm decides whether to requeue.
requeue=false
trap 'requeue=true; kill -TERM "$learner"' USR1
trap 'requeue=false; kill -TERM "$learner"' TERM

# A trapped signal interrupts `wait`.
while kill -0 "$learner" 2>/dev/null; do
    wait "$learner"
done
wait "$learner"
status=$?

if "$requeue"; then
    scontrol requeue "$SLURM_JOB_ID" || exit
fi
exit "$status"
