#!/bin/bash
# Runs a Slurm of one node, as pid 1 of new namespaces: boot_slurm.sh UNPACKED_PACKAGES FOLDER. It ends with its stdin.
set -euo pipefail
[ $$ = 1 ]
"$(dirname "$0")/protect_host.sh"
cd "$2"
mount -t overlay overlay -o "lowerdir=$1/usr:/usr" /usr
mount -t tmpfs -o mode=755 tmpfs /run
hostname localhost
ip link set lo up
ip address add 192.0.2.1/32 dev lo # without it, Slurm resolves no name
mkdir /run/munge state spool
for number in 0 1 2 3; do
  mknod "/run/gpu$number" c 240 "$number"
done

echo 'Name=gpu File=/run/gpu[0-3]' >gres.conf
echo 'CgroupPlugin=cgroup/v1' >cgroup.conf
cat >slurm.conf <<CONF
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
StateSaveLocation=$PWD/state
SlurmdSpoolDir=$PWD/spool
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
GresTypes=gpu
NodeName=localhost NodeAddr=127.0.0.1 CPUs=2 Gres=gpu:4
PartitionName=all Nodes=ALL Default=YES State=UP
CONF

mungekey --create --keyfile /run/munge/key
munged --key-file /run/munge/key --log-file /run/munge/log --seed-file /run/munge/seed
slurmctld -D 2>slurmctld.log &
slurmd -D 2>slurmd.log &
timeout 120 sh -c 'until sinfo | grep -q idle; do sleep 0.5; done'
echo ready
read -r || true
