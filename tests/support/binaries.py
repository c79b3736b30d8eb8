"""The first bytes of compiled modules, which identify their platform."""

X86 = b"\x7fELF\x02\x01\x01" + bytes(9) + b"\x03\x00\x3e\x00"
ARM = X86[:18] + b"\xb7\x00"
RISC_V = X86[:18] + b"\xf3\x00"
MACOS = b"\xcf\xfa\xed\xfe\x0c\x00\x00\x01"
WINDOWS = b"MZ\x90\x00"


def write_files(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder
