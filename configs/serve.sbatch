#!/bin/bash
# Serves a model as a Slurm job, on a free port. The job's output has the host and the port.
#
#   sbatch serve.sbatch Qwen/Qwen3-8B --replicas 2 --host 0.0.0.0 --config key.yaml
#
#SBATCH --job-name=infctl
#SBATCH --nodes=1
#SBATCH --gres=gpu:2
#SBATCH --time=8:00:00
# Running requests get the last five minutes to finish.
#SBATCH --signal=B:TERM@300

echo "running on $(hostname)"
# With exec, that signal reaches infctl instead of this shell.
exec infctl serve --port 0 "$@"
