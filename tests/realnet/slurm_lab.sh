#!/usr/bin/env bash
# slurm_lab.sh PACKAGES CPUS COMMAND...: run a command beside a Slurm of one node, which claims to have so many CPUs.
# PACKAGES is a directory into which Debian's packages were unpacked. All files go to ./lab.
# It needs root. The daemons run in namespaces that have no route out, and that end with the command.
set -euo pipefail
[ $$ = 1 ] || exec unshare --net --mount --uts --ipc --pid --fork --mount-proc --kill-child bash "$0" "$@"
usr=$1/usr cpus=$2 lab=$PWD/lab
shift 2
libraries=$(echo "$usr"/lib/*-linux-gnu)
mkdir -p lab/{state,spool,tmp,home}
export PATH=$usr/bin:$usr/sbin:$PATH LD_LIBRARY_PATH=$libraries:$libraries/slurm-wlm
export SLURM_CONF=$lab/slurm.conf HOME=$lab/home TMPDIR=$lab/tmp

hostname n1
ip link set lo up
ip address add 10.7.0.1/32 dev lo  # Slurm resolves names only if it has an address
printf '127.0.0.1 localhost\n10.7.0.1 n1\n' >lab/hosts
mount --bind lab/hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf
mount -t tmpfs -o mode=755 none /run
mkdir /run/munge
mount -t tmpfs none /sys/fs/cgroup  # keeps Slurm from the real control groups

echo CgroupPlugin=cgroup/v1 >lab/cgroup.conf
cat >lab/slurm.conf <<END
ClusterName=lab
SlurmctldHost=n1
SlurmUser=root
PluginDir=$libraries/slurm-wlm
StateSaveLocation=$lab/state
SlurmdSpoolDir=$lab/spool
MailProg=$(type -P true)
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
ReturnToService=2
MinJobAge=3600
NodeName=n1 CPUs=$cpus
PartitionName=main Nodes=n1 Default=YES State=UP
END

wait_until() {
    for _ in $(seq 120); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    tail lab/*.log >&2
    exit 1
}
is_idle() { [ "$(timeout 5 sinfo --noheader --format %t)" = idle ]; }

(umask 077 && head -c 128 /dev/urandom >lab/munge.key)
munged --foreground --force --key-file="$lab/munge.key" --seed-file="$lab/munge.seed" 2>lab/munged.log &
wait_until munge --no-input
slurmctld-wlm -D >lab/slurmctld.log 2>&1 &
slurmd-wlm -D -d "$usr/sbin/slurmstepd-wlm" >lab/slurmd.log 2>&1 &
wait_until is_idle
"$@"
