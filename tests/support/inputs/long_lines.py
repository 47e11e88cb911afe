"""Lines of about `length` characters on which a careless regular expression backtracks."""


def kernel_lines(length: int) -> list[str]:
    return [
        "NVRM: Xid (" * (length // 11),
        "NVRM: Xid (PCI:0000:01:00): 79" + "," * length,
        "NVRM: Xid (PCI:0000:01:00): 79, pid=" + "1" * length,
        "NVRM: Xid (PCI:0000:01:00): 43, pid=1, name=" + "a " * (length // 2),
        "NVRM: Xid (PCI:0000:01:00): 45, " + "caused by previous Xid 1" * (length // 24),
        "NVRM: Xid (PCI:0000:01:00): 145, A Fatal XC0 i0 Link 1 (" + "0x1 " * (length // 4),
        "NVRM: Xid (PCI:0000:01:00): 154, " + "from 0x0 (" * (length // 10),
        "NVRM: " + "GPU at " * (length // 7) + "fallen off the bus",
        "nvidia-nvswitch" * (length // 15),
        "callbacks suppressed" + "nv" * (length // 2),
        "NVRM: " + "\\x0a" * (length // 4),
        "a" * length + "[1]: NVRM: Xid (PCI:0000:01:00): 79, x",
        "1," * (length // 2) + "NVRM: Xid (PCI:0000:01:00): 79, x",
    ]


def secret_like_lines(length: int) -> list[str]:
    return [
        "a" * length + "@",
        "key=" + "k-" * (length // 2),
        ":" * length,
        "1." * (length // 2),
        "--" + "a-key" * (length // 5),
    ]
