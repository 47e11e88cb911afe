"""Keeps the systems that tests boot as root away from the host's settings, together with `protect_host.sh`.

This prevents accidents and is no sandbox: systemd needs CAP_SYS_ADMIN, with which a program can remount /proc.
The checks only read, so they are harmless where a guard is missing.
"""

import os
import re
from pathlib import Path

# No mount or UTS namespace confines these. The numbers are those of <linux/capability.h>.
HOST_CAPABILITIES = {
    "sys_module": 16,
    "sys_rawio": 17,
    "sys_pacct": 20,
    "sys_boot": 22,
    "sys_time": 25,
    "sys_tty_config": 26,
    "audit_control": 30,  # journald would turn on the kernel's auditing
    "mac_admin": 33,
    "wake_alarm": 35,
    "audit_read": 37,  # without it, systemd opens no audit socket
}
NET_ADMIN = 12
SYS_ADMIN = 21
SETTINGS = (
    "/proc/sys",
    "/proc/sys/fs/binfmt_misc",
    "/proc/sysrq-trigger",
    "/proc/bus",
    "/proc/irq",
    "/sys",
    "/sys/firmware/efi/efivars",
    "/sys/kernel/config",
    "/sys/kernel/debug",
    "/sys/kernel/security",
    "/sys/kernel/tracing",
)


def drop_capabilities(*, has_own_network: bool) -> list[str]:
    """Return a prefix for a command, which then lacks the capabilities that act on the host, as do its children."""
    names = [*HOST_CAPABILITIES]
    if not has_own_network:
        names.append("net_admin")
    return ["setpriv", "--inh-caps=-all", "--bounding-set=" + ",".join(f"-{name}" for name in names)]


def find_host_access(pid: int) -> list[str]:
    """List the writable mounts, capabilities and shared namespaces through which the process could change the host."""
    process = Path(f"/proc/{pid}")
    (mask,) = re.findall(r"^CapBnd:\s+(\w+)", (process / "status").read_text(), re.MULTILINE)
    capabilities = int(mask, 16)
    access = [name for name, bit in HOST_CAPABILITIES.items() if capabilities >> bit & 1]
    for namespace, bit in (("net", NET_ADMIN), ("uts", SYS_ADMIN), ("ipc", SYS_ADMIN), ("mnt", SYS_ADMIN)):
        if capabilities >> bit & 1 and (process / "ns" / namespace).samefile(f"/proc/self/ns/{namespace}"):
            access.append(f"{namespace} namespace")
    for setting in SETTINGS:
        path = Path(f"{process}/root{setting}")
        if path.exists() and not os.statvfs(path).f_flag & os.ST_RDONLY:
            access.append(setting)
    return access
