"""The CUDA driver through ctypes, as much as it takes to misuse a GPU: no toolkit and no torch are needed.

`python tests/gpu/cuda.py null|far|spin|idle`: a process to be thrown away. Each says a line `ready` (or why not) first.
"""

import ctypes
import sys
import time

PTX = b"""
.version 6.3
.target sm_75
.address_size 64
.visible .entry store(.param .u64 where) {
  .reg .u64 %a; .reg .u32 %v;
  ld.param.u64 %a, [where];
  mov.u32 %v, 1;
  st.global.u32 [%a], %v;
  ret;
}
.visible .entry spin(.param .u64 where) {
  .reg .u64 %a; .reg .u32 %v; .reg .pred %p;
  ld.param.u64 %a, [where];
again:
  ld.volatile.global.u32 %v, [%a];
  setp.eq.u32 %p, %v, 0;
  @%p bra again;
  ret;
}
"""
FAR = 0x7FFF_0000_0000  # no allocation is there
MEMORY = 1 << 30


class Failed(Exception):
    """A call of the driver's returned an error."""


class Cuda:
    """A context on device 0 with the kernels loaded and some memory, all zero. Raises Failed, OSError."""

    def __init__(self) -> None:
        self._lib = ctypes.CDLL("libcuda.so.1")
        self.call("cuInit", 0)
        device = ctypes.c_int()
        context = ctypes.c_void_p()
        module = ctypes.c_void_p()
        self.call("cuDeviceGet", ctypes.byref(device), 0)
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
        self.call("cuCtxSetCurrent", context)
        self.memory = ctypes.c_uint64()
        self.call("cuMemAlloc_v2", ctypes.byref(self.memory), ctypes.c_size_t(MEMORY))
        self.call("cuMemsetD8_v2", self.memory, ctypes.c_ubyte(0), ctypes.c_size_t(MEMORY))
        self.call("cuModuleLoadData", ctypes.byref(module), ctypes.c_char_p(PTX))
        self._module = module

    def call(self, name: str, *args: object) -> None:
        if code := getattr(self._lib, name)(*args):
            raise Failed(f"{name}: error {code}")

    def launch(self, kernel: str, where: int) -> None:
        function = ctypes.c_void_p()
        self.call("cuModuleGetFunction", ctypes.byref(function), self._module, kernel.encode())
        address = ctypes.c_uint64(where)
        parameters = (ctypes.c_void_p * 1)(ctypes.cast(ctypes.byref(address), ctypes.c_void_p))
        self.call("cuLaunchKernel", function, 1, 1, 1, 1, 1, 1, 0, None, parameters, None)

    def finish(self) -> None:
        self.call("cuCtxSynchronize")


def main() -> int:
    try:
        cuda = Cuda()
        if sys.argv[1] == "spin":
            cuda.launch("spin", cuda.memory.value)
    except (Failed, OSError) as error:
        print(f"cannot: {error}", flush=True)
        return 1
    print("ready", flush=True)
    if sys.argv[1] in ("null", "far"):
        try:
            cuda.launch("store", 0 if sys.argv[1] == "null" else FAR)
            cuda.finish()
        except Failed as error:
            print(error, flush=True)
        time.sleep(1.0)
        return 0
    time.sleep(60.0)
    return 0


if __name__ == "__main__":
    sys.exit(main())
