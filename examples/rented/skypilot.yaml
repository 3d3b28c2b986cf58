# One learner on a spot instance, as a managed job. Launch it from the root of a checkout. See docs/guides/clusters.md.
name: geo-diloco-learner
workdir: .

resources:
  accelerators: L4:1
  memory: 24+
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 3
    recover_on_exit_codes: [143] # does not count as an error

# A bucket cannot hold the run folder. On a cloud without SkyPilot volumes, remove these two lines.
volumes:
  /mnt/geo-diloco: geo-diloco-learner

envs:
  FOLDER: /mnt/geo-diloco
  GEO_DILOCO_DEVICE: cuda # fail if the GPU is unusable, instead of training on the CPU

secrets:
  GEO_DILOCO_INVITE: null

setup: |
  set -e
  export PATH="$PATH:$HOME/.local/bin" # where SkyPilot installs uv
  sudo install -d -o "$(id -u)" "$FOLDER"
  uv venv --allow-existing --python 3.15 ~/geo-diloco-venv
  uv pip install --python ~/geo-diloco-venv -c constraints.txt .

run: |
  export HF_HOME="$FOLDER/huggingface"
  # Mounting a volume can make the key readable by the group, and the learner refuses such a key.
  chmod -f 600 "$FOLDER/run/identity.key" || true
  ~/geo-diloco-venv/bin/geo-diloco join --run-dir "$FOLDER/run" --no-elector --leave-within 25s &
  # The learner exits with 0 after SIGTERM, which would complete the job.
  trap 'kill -TERM $!; wait $!; exit 143' TERM
  echo $$ > ~/geo-diloco.pid
  wait $!

config:
  hooks:
    # SkyPilot does not pass a pod's SIGTERM on to the task.
    - events: [preemption]
      timeout: 30 # more than --leave-within
      run: |
        task=$(cat ~/geo-diloco.pid) && kill -TERM "$task" && tail --pid="$task" -f /dev/null
