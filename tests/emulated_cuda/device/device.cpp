// The parts of a CUDA backend that need a GPU, replaced for torch: an allocator, a device guard,
// generators and hooks. Tensors get the real device type and dispatch key of CUDA, and their values
// lie in host memory. The functions at the end are called from Python, through ctypes.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <cstring>
#include <map>
#include <mutex>

struct _object;  // PyObject, without Python's headers
_object* THPVariable_Wrap(const at::TensorBase&);

using namespace c10;
constexpr auto CUDA = DeviceType::CUDA;
constexpr int DEVICES = 2;
static thread_local DeviceIndex active_device = 0;

// ---- memory -----------------------------------------------------------------------------------

constexpr size_t GRANULE = 512;           // the alignment of torch's CUDA allocator
constexpr size_t LARGEST_POISONED = 1 << 28;  // larger blocks are reserved, but not touched

struct Block {  // as `Block` in memory.py
  int64_t base, size, device, pool, live, serial;
};

extern "C" {
int64_t current_pool = 0;  // of the graph that is being captured, else 0
int64_t allocated_bytes = 0, peak_bytes = 0, last_serial = 0;
}

// Both are never destroyed, since tensors are still freed while the process exits.
static auto& blocks = *new std::map<int64_t, Block>;  // by address
static auto& free_blocks = *new std::multimap<std::tuple<int64_t, int64_t, int64_t>, int64_t>;
static std::mutex memory_lock;

static int64_t granules(size_t bytes) { return (bytes + GRANULE - 1) / GRANULE; }

static void release(void* address) {
  std::lock_guard guard(memory_lock);
  Block& block = blocks[(int64_t)address];
  block.live = false;
  allocated_bytes -= block.size;
  free_blocks.insert({{block.device, block.pool, granules(block.size)}, block.base});
}

// Like torch's allocator, it reuses freed memory within its device and pool. New memory has all
// bits set, which is NaN or -1, so that reading it before writing it shows.
struct EmulatedAllocator : Allocator {
  DataPtr allocate(size_t bytes) override {
    const Device device(CUDA, active_device);
    if (bytes == 0) return {nullptr, device};
    std::lock_guard guard(memory_lock);
    void* address;
    auto reused = free_blocks.find({active_device, current_pool, granules(bytes)});
    if (reused == free_blocks.end()) {
      address = aligned_alloc(GRANULE, (granules(bytes) + 1) * GRANULE);  // blocks never touch
      TORCH_CHECK_WITH(OutOfMemoryError, address, "CUDA out of memory.");
    } else {
      address = (void*)reused->second;
      free_blocks.erase(reused);
    }
    if (bytes < LARGEST_POISONED) memset(address, 0xff, bytes);
    const auto base = (int64_t)address;
    blocks[base] = {base, (int64_t)bytes, active_device, current_pool, true, ++last_serial};
    allocated_bytes += bytes;
    peak_bytes = std::max(peak_bytes, allocated_bytes);
    return {address, address, release, device};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override {
    memcpy(to, from, bytes);
  }
};
static auto& allocator = *new EmulatedAllocator;

// ---- devices and generators -------------------------------------------------------------------

// It keeps the current device. Streams and events do nothing, since kernels run at once.
struct EmulatedGuard : impl::NoOpDeviceGuardImpl<CUDA> {
  Device getDevice() const override { return {CUDA, active_device}; }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) active_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    const Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  DeviceIndex deviceCount() const noexcept override { return DEVICES; }
  void record(void**, const Stream&, const DeviceIndex, const EventFlag) const override {}
  void block(void*, const Stream&) const override {}
};
C10_REGISTER_GUARD_IMPL(CUDA, EmulatedGuard);

// A generator of a device, with the algorithm of the CPU's.
struct EmulatedGenerator : at::CPUGeneratorImpl {
  EmulatedGenerator(DeviceIndex index) {
    device_ = Device(CUDA, index);
    key_set_ = DispatchKeySet(DispatchKey::CUDA);
  }
};

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return DEVICES; }
  DeviceIndex getCurrentDevice() const override { return active_device; }
  int getNumGPUs() const override { return DEVICES; }
  Allocator* getCUDADeviceAllocator() const override { return &allocator; }
  Generator getNewGenerator(DeviceIndex index) const override {
    return make_generator<EmulatedGenerator>(index);
  }
};
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, REGISTRY_PREFERRED, CUDAHooks);
}  // namespace at

// CUDA's choice for float32: the memory-efficient kernel (attention.py) if the shapes allow it.
// That kernel's dropout is not emulated, so attention with dropout takes plain operations.
static int64_t choose_attention(const at::Tensor& query, const at::Tensor&, const at::Tensor&,
                                const std::optional<at::Tensor>&, double dropout, bool,
                                std::optional<double>, bool) {
  const bool fits = query.dim() == 4 && query.stride(-1) == 1 && query.size(-1) % 4 == 0 &&
                    query.scalar_type() == kFloat && dropout == 0;
  const bool efficient = fits && at::globalContext().userEnabledMemEfficientSDP();
  return (int64_t)(efficient ? at::SDPBackend::efficient_attention : at::SDPBackend::math);
}

// ---- for Python -------------------------------------------------------------------------------

extern "C" {
void install() {
  SetAllocator(CUDA, &allocator);
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(choose_attention);
}

int get_device() { return active_device; }
void set_device(int index) { active_device = index; }

// Finds the block that contains an address, also if it was freed.
int find_block(int64_t address, Block* block) {
  std::lock_guard guard(memory_lock);
  auto next = blocks.upper_bound(address);
  if (next == blocks.begin()) return false;
  *block = std::prev(next)->second;
  return address < block->base + block->size;
}

// A new tensor with the dtype of another, on a device, or on the current one for -1.
_object* new_tensor(int dims, int64_t* sizes, int64_t* strides, TensorImpl* like, int device) {
  const DeviceIndex before = active_device;
  if (device >= 0) active_device = device;
  auto tensor = at::detail::empty_strided_generic(
      {sizes, (size_t)dims}, {strides, (size_t)dims}, &allocator,
      DispatchKeySet(DispatchKey::CUDA), like->dtype().toScalarType());
  active_device = before;
  return THPVariable_Wrap(tensor);
}

// A CPU tensor on the same memory. Like a kernel's pointer, it does not keep the memory alive.
_object* host_view(TensorImpl* tensor) {
  DataPtr memory(const_cast<void*>(tensor->storage().data()), kCPU);
  Storage storage(Storage::use_byte_size_t(), tensor->storage().nbytes(), std::move(memory));
  auto view = at::detail::make_tensor_base<TensorImpl>(
      std::move(storage), DispatchKeySet(DispatchKey::CPU), tensor->dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor->sizes(), tensor->strides(),
                                                    tensor->storage_offset());
  return THPVariable_Wrap(view);
}

// Marks a tensor as a number of Python, which does not take part in the promotion of dtypes.
void mark_as_number(TensorImpl* tensor) { tensor->set_wrapped_number(true); }
}
