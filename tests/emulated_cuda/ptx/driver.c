// A stand-in for libcuda.so.1, with the functions that Triton's launcher calls. Launches go to
// driver.py. Functions return 0 for success.
#include <stdint.h>
#include <string.h>

typedef uint64_t u64;

// set by driver.py
int (*launch_kernel)(void* configuration, u64 kernel, void** parameters);
int (*is_device_memory)(u64 address);
u64 loading_kernel;  // the number of the kernel that Triton is about to load

char error_message[400];

enum { INVALID_VALUE = 1, INVALID_IMAGE = 200 };
enum { MAX_THREADS_PER_BLOCK = 0, NUM_REGS = 4 };     // attributes of a function
enum { WARP_SIZE = 10, MULTIPROCESSOR_COUNT = 16 };  // attributes of a device

int cuLaunchKernelEx(void* configuration, u64 kernel, void** parameters, void** extra) {
  return launch_kernel(configuration, kernel, parameters);
}

// The image is what ptxas has assembled. It is not executed: the PTX before it is.
int cuModuleLoadData(u64* module, void* image) {
  *module = loading_kernel;
  return memcmp(image, "\177ELF", 4) ? INVALID_IMAGE : 0;
}

int cuPointerGetAttribute(u64* value, int attribute, u64 address) {
  *value = address;
  return !address || is_device_memory(address) ? 0 : INVALID_VALUE;
}

int cuFuncGetAttribute(int* value, int attribute, u64 kernel) {
  *value = attribute == MAX_THREADS_PER_BLOCK ? 1024 : attribute == NUM_REGS ? 128 : 0;
  return 0;
}

// Triton also asks for the sizes of shared memory and of the register file.
int cuDeviceGetAttribute(int* value, int attribute, int device) {
  *value = attribute == WARP_SIZE ? 32 : attribute == MULTIPROCESSOR_COUNT ? 132 : 65536;
  return 0;
}

int cuModuleGetFunction(u64* kernel, u64 module, char* name) { *kernel = module; return 0; }
int cuGetErrorString(int code, char** text) { *text = error_message; return 0; }
int cuCtxGetCurrent(u64* context) { *context = 1; return 0; }
int cuCtxGetDevice(int* device) { *device = 0; return 0; }
int cuDeviceGet(int* device, int index) { *device = index; return 0; }
int cuStreamIsCapturing(void* stream, int* status) { *status = 0; return 0; }
int cuDriverGetVersion(int* version) { *version = 13000; return 0; }

#define DOES_NOTHING(name) int name() { return 0; }
DOES_NOTHING(cuInit)
DOES_NOTHING(cuDevicePrimaryCtxRetain)
DOES_NOTHING(cuCtxSetCurrent)
DOES_NOTHING(cuCtxGetLimit)
DOES_NOTHING(cuCtxSetLimit)
DOES_NOTHING(cuFuncSetAttribute)
DOES_NOTHING(cuFuncSetCacheConfig)
DOES_NOTHING(cuModuleUnload)
DOES_NOTHING(cuTensorMapEncodeTiled)
DOES_NOTHING(cuTensorMapEncodeIm2col)
DOES_NOTHING(cuOccupancyMaxActiveClusters)
