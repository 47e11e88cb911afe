#!/bin/sh
# Makes the kernel's settings read-only in this mount namespace. PID 1 of a new namespace calls it before any service.
#
# Mounts below /proc/sys, such as binfmt_misc, are hidden. The cgroups below /sys stay writable.
set -eu
if [ "$PPID" != 1 ]; then
  echo "protect_host.sh would change the host's mounts: call it from PID 1 of new namespaces" >&2
  exit 1
fi

# Without `bind`, a remount changes the file system itself, which the host shares.
for target in $(findmnt --list --noheadings --submounts --output TARGET /sys | grep -v ^/sys/fs/cgroup); do
  mount -o remount,bind,ro "$target"
done
for name in sys sysrq-trigger acpi asound bus driver dynamic_debug fs irq mtrr scsi; do
  if [ -e "/proc/$name" ]; then
    mount --bind "/proc/$name" "/proc/$name"
    mount -o remount,bind,ro "/proc/$name"
  fi
done
