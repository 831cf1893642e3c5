// An NVIDIA card that computes nothing. This library is preloaded, and answers for CUDA's runtime
// and driver, for NVML and for cuBLAS. The card's memory is host memory. Kernels are checked against
// the card's limits, counted, and dropped. `cards.py` builds the library, and sets its variables.
//
// A function of the runtime that is missing here reaches NVIDIA's own, which finds no driver and
// returns an error.

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <unordered_map>

namespace {

// The driver hands out memory in pages of this size.
constexpr size_t PAGE_BYTES = 2 << 20;
// Without values, a larger copy is skipped, so that a model of real size takes no RAM.
constexpr size_t MOVED_BYTES_MAX = 1 << 20;
// Without values, a copy of this size is taken for a scalar, which reads as 0.
constexpr size_t SCALAR_BYTES = 8;

// The limits that all cards have in common.
constexpr int BLOCK_THREADS_MAX = 1024;
constexpr int GRID_HEIGHT_MAX = 65535;

[[noreturn]] void die(const char* reason) {
  fprintf(stderr, "null GPU: %s\n", reason);
  abort();
}

struct Card {
  int major;
  int minor;
  int num_multiprocessors;
  size_t shared_bytes_max;
  size_t total_bytes;
  size_t free_bytes;
  bool has_values = getenv("NULL_GPU_VALUES") && *getenv("NULL_GPU_VALUES");
  const char* users_folder = getenv("NULL_GPU_USERS");

  Card() {
    const char* text = getenv("NULL_GPU_CARD");
    if (!text || sscanf(text, "%d %d %d %zu %zu %zu", &major, &minor, &num_multiprocessors,
                        &shared_bytes_max, &total_bytes, &free_bytes) != 6) {
      die("expected six numbers in NULL_GPU_CARD");
    }
  }
};

// The card is read on first use, so a process that is forked before then may name another.
const Card& card() {
  static const Card one;
  return one;
}

// The sizes of blocks of memory, by their first address.
using Blocks = std::map<const char*, size_t>;

struct Context {
  pid_t owner = 0;
  size_t used_bytes = 0;
  int usage_fd = -1;
  Blocks device_blocks;
  Blocks pinned_blocks;
  std::unordered_map<const void*, const char*> kernel_names;
  std::map<std::string, size_t> counts;
};

// Libraries call us from their static constructors and destructors, so this is never destroyed.
Context& context() {
  static Context* one = new Context;
  return *one;
}

std::recursive_mutex mutex;
using Lock = std::lock_guard<std::recursive_mutex>;

thread_local cudaError_t last_error = cudaSuccess;
thread_local cudaLaunchConfig_t pushed_launch;

cudaError_t fail(cudaError_t error) {
  last_error = error;
  return error;
}

void count(const std::string& name, size_t amount = 1) {
  Lock lock(mutex);
  context().counts[name] += amount;
}

// Returns whether this process may use CUDA. It may not if its parent did so before the fork.
bool initialize() {
  Lock lock(mutex);
  if (!context().owner) context().owner = getpid();
  return context().owner == getpid();
}

// Processes that share a card each lock a file in one folder, whose size is the memory they hold.
// The lock ends with the process. `cards.py` reads and writes such files too.
size_t shared_used_bytes() {
  DIR* folder = opendir(card().users_folder);
  if (!folder) die("cannot open the folder that NULL_GPU_USERS names");
  size_t total = 0;
  while (dirent* entry = readdir(folder)) {
    int fd = openat(dirfd(folder), entry->d_name, O_RDONLY | O_CLOEXEC);
    struct stat status;
    if (fstat(fd, &status) == 0 && flock(fd, LOCK_SH | LOCK_NB) != 0) total += status.st_size;
    close(fd);
  }
  closedir(folder);
  return total;
}

void set_used_bytes(size_t num_bytes) {
  context().used_bytes = num_bytes;
  if (!card().users_folder) return;
  int& fd = context().usage_fd;
  if (fd < 0) {
    std::string name = std::to_string(getpid()) + "-XXXXXX";
    std::string path = std::string(card().users_folder) + "/" + name;
    fd = mkostemp(path.data(), O_CLOEXEC);
    flock(fd, LOCK_EX);
  }
  if (ftruncate(fd, num_bytes) != 0) die("cannot write to the folder that NULL_GPU_USERS names");
}

size_t free_bytes() {
  Lock lock(mutex);
  size_t used = card().users_folder ? shared_used_bytes() : context().used_bytes;
  return card().free_bytes - std::min(used, card().free_bytes);
}

bool take(size_t num_bytes) {
  Lock lock(mutex);
  if (num_bytes > free_bytes()) return false;
  set_used_bytes(context().used_bytes + num_bytes);
  count("num_allocations");
  return true;
}

void give_back(size_t num_bytes) {
  Lock lock(mutex);
  set_used_bytes(context().used_bytes - num_bytes);
}

// Returns addresses that begin at a page of the driver, and take RAM only where they are written.
char* map_block(Blocks& blocks, size_t num_bytes) {
  Lock lock(mutex);
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void* mapped = mmap(nullptr, num_bytes + PAGE_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (mapped == MAP_FAILED) die("cannot map the card's memory");
  char* start = static_cast<char*>(mapped);
  size_t gap = -reinterpret_cast<size_t>(start) % PAGE_BYTES;
  if (gap) munmap(start, gap);
  blocks[start + gap] = num_bytes;
  return start + gap;
}

size_t unmap_block(Blocks& blocks, void* start) {
  Lock lock(mutex);
  auto block = blocks.extract(static_cast<char*>(start));
  if (!block) die("memory was freed that had not been allocated");
  munmap(start, block.mapped());
  return block.mapped();
}

bool contains(const Blocks& blocks, const void* address) {
  Lock lock(mutex);
  auto byte = static_cast<const char*>(address);
  auto block = blocks.upper_bound(byte);
  if (block == blocks.begin()) return false;
  --block;
  return byte < block->first + block->second;
}

void copy(void* target, const void* source, size_t num_bytes, cudaMemcpyKind kind) {
  if (kind == cudaMemcpyHostToDevice || kind == cudaMemcpyDeviceToHost) {
    bool is_upload = kind == cudaMemcpyHostToDevice;
    count(is_upload ? "to_device_bytes" : "to_host_bytes", num_bytes);
    if (!contains(context().pinned_blocks, is_upload ? source : target)) {
      count("pageable_bytes", num_bytes);
    }
  }
  if (card().has_values || (SCALAR_BYTES < num_bytes && num_bytes <= MOVED_BYTES_MAX)) {
    memmove(target, source, num_bytes);
  } else if (kind == cudaMemcpyDeviceToHost && num_bytes <= SCALAR_BYTES) {
    memset(target, 0, num_bytes);
  }
}

cudaError_t launch(const void* kernel, dim3 grid, dim3 block, size_t shared_bytes) {
  Lock lock(mutex);
  size_t num_threads = size_t{block.x} * block.y * block.z;
  bool is_empty = !(grid.x && grid.y && grid.z && num_threads);
  bool is_too_large = std::max(grid.y, grid.z) > GRID_HEIGHT_MAX ||
                      num_threads > BLOCK_THREADS_MAX || shared_bytes > card().shared_bytes_max;
  if (is_empty || is_too_large) return fail(cudaErrorInvalidConfiguration);
  count("num_launches");
  if (const char* name = context().kernel_names[kernel]) count(std::string("kernel ") + name);
  return cudaSuccess;
}

cudaError_t wait_for_card() {
  count("num_waits");
  return cudaSuccess;
}

// Returns a handle that differs from all others, and is never read.
template <typename Handle>
Handle new_handle() {
  Lock lock(mutex);
  static size_t last = 0;
  last += 4096;
  return reinterpret_cast<Handle>(last);
}

CUresult refuse() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

// These define a function by its symbol alone, whatever its arguments. All four libraries return 0
// for success.
#define SUCCEEDS(name)                 \
  int succeeds_##name() asm(#name);    \
  int succeeds_##name() { return 0; }
#define LAUNCHES(name)                 \
  int launches_##name() asm(#name);    \
  int launches_##name() {              \
    count("num_launches");             \
    return 0;                          \
  }

extern "C" {

// Returns a line "COUNT NAME" for each counter of this process.
const char* null_gpu_counts() {
  Lock lock(mutex);
  thread_local std::string text;
  text.clear();
  for (auto& [name, value] : context().counts) text += std::to_string(value) + " " + name + "\n";
  return text.c_str();
}

// The runtime: devices and errors

cudaError_t cudaGetDeviceCount(int* num_devices) {
  *num_devices = 1;
  return initialize() ? cudaSuccess : fail(cudaErrorInitializationError);
}

cudaError_t cudaGetDevice(int* device) {
  *device = 0;
  return initialize() ? cudaSuccess : fail(cudaErrorInitializationError);
}

cudaError_t cudaSetDevice(int device) { return device ? fail(cudaErrorInvalidDevice) : cudaSuccess; }

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaGetLastError() {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}

// The figures are from "Compute Capabilities" in the CUDA Programming Guide.
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* found, int) {
  *found = {};
  snprintf(found->name, sizeof found->name, "Null GPU %d.%d", card().major, card().minor);
  found->major = card().major;
  found->minor = card().minor;
  found->multiProcessorCount = card().num_multiprocessors;
  found->totalGlobalMem = card().total_bytes;
  found->warpSize = 32;
  found->maxThreadsPerBlock = BLOCK_THREADS_MAX;
  found->maxThreadsPerMultiProcessor = card().major < 8 ? 1024 : 1536;
  found->maxBlocksPerMultiProcessor = 16;
  found->maxThreadsDim[0] = found->maxThreadsDim[1] = BLOCK_THREADS_MAX;
  found->maxThreadsDim[2] = 64;
  found->maxGridSize[0] = INT32_MAX;
  found->maxGridSize[1] = found->maxGridSize[2] = GRID_HEIGHT_MAX;
  found->sharedMemPerBlock = 48 << 10;
  found->sharedMemPerBlockOptin = card().shared_bytes_max;
  found->sharedMemPerMultiprocessor = card().shared_bytes_max + (card().major < 8 ? 0 : 1024);
  found->regsPerBlock = found->regsPerMultiprocessor = 64 << 10;
  found->l2CacheSize = 3 << 20;
  found->unifiedAddressing = 1;
  return cudaSuccess;
}

// An attribute that is not listed is 0, which means that the card lacks that feature.
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  cudaDeviceProp all;
  cudaGetDeviceProperties(&all, device);
  std::map<cudaDeviceAttr, size_t> values = {
      {cudaDevAttrComputeCapabilityMajor, all.major},
      {cudaDevAttrComputeCapabilityMinor, all.minor},
      {cudaDevAttrMultiProcessorCount, all.multiProcessorCount},
      {cudaDevAttrMaxSharedMemoryPerBlock, all.sharedMemPerBlock},
      {cudaDevAttrMaxSharedMemoryPerBlockOptin, all.sharedMemPerBlockOptin},
      {cudaDevAttrMaxSharedMemoryPerMultiprocessor, all.sharedMemPerMultiprocessor},
      {cudaDevAttrMaxGridDimX, all.maxGridSize[0]},
      {cudaDevAttrMaxGridDimY, all.maxGridSize[1]},
      {cudaDevAttrMaxGridDimZ, all.maxGridSize[2]},
      {cudaDevAttrMaxThreadsPerBlock, all.maxThreadsPerBlock},
      {cudaDevAttrMaxThreadsPerMultiProcessor, all.maxThreadsPerMultiProcessor},
      {cudaDevAttrWarpSize, all.warpSize},
  };
  *value = values[attribute];
  return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  // torch looks up more functions than it calls, so a missing one fails only when it is called.
  *function = dlsym(dlopen("libcuda.so.1", RTLD_LAZY), name);
  if (!*function) *function = reinterpret_cast<void*>(refuse);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// The runtime: memory

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *free = free_bytes();
  *total = card().total_bytes;
  return initialize() ? cudaSuccess : fail(cudaErrorInitializationError);
}

cudaError_t cudaMalloc(void** start, size_t num_bytes) {
  if (!initialize()) return fail(cudaErrorInitializationError);
  if (!take(num_bytes)) return fail(cudaErrorMemoryAllocation);
  *start = map_block(context().device_blocks, num_bytes);
  return cudaSuccess;
}

cudaError_t cudaFree(void* start) {
  if (start) give_back(unmap_block(context().device_blocks, start));
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** start, size_t num_bytes, unsigned) {
  count("pinned_bytes", num_bytes);
  *start = map_block(context().pinned_blocks, num_bytes);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* start) {
  if (start) unmap_block(context().pinned_blocks, start);
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* start, size_t num_bytes, unsigned) {
  Lock lock(mutex);
  if (contains(context().pinned_blocks, start)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  count("pinned_bytes", num_bytes);
  context().pinned_blocks[static_cast<char*>(start)] = num_bytes;
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* start) {
  Lock lock(mutex);
  bool was_pinned = context().pinned_blocks.erase(static_cast<char*>(start));
  return was_pinned ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* found, const void* address) {
  *found = {};
  if (contains(context().device_blocks, address)) found->type = cudaMemoryTypeDevice;
  if (contains(context().pinned_blocks, address)) found->type = cudaMemoryTypeHost;
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t num_bytes, cudaMemcpyKind kind,
                            cudaStream_t) {
  copy(target, source, num_bytes, kind);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t num_bytes, cudaMemcpyKind kind) {
  copy(target, source, num_bytes, kind);
  return wait_for_card();
}

cudaError_t cudaMemcpy2DAsync(void* target, size_t target_pitch, const void* source,
                              size_t source_pitch, size_t row_bytes, size_t num_rows,
                              cudaMemcpyKind kind, cudaStream_t) {
  if (!card().has_values && kind == cudaMemcpyDeviceToDevice) return cudaSuccess;
  for (size_t row = 0; row < num_rows; row++) {
    copy(static_cast<char*>(target) + row * target_pitch,
         static_cast<const char*>(source) + row * source_pitch, row_bytes, kind);
  }
  return cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t num_bytes, cudaStream_t) {
  count("num_launches");
  if (card().has_values) memset(target, value, num_bytes);
  return cudaSuccess;
}

// The runtime: streams and events. All work is done at once, so nothing is ever pending.

cudaError_t cudaDeviceSynchronize() { return wait_for_card(); }
cudaError_t cudaStreamSynchronize(cudaStream_t) { return wait_for_card(); }
cudaError_t cudaEventSynchronize(cudaEvent_t) { return wait_for_card(); }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = new_handle<cudaEvent_t>();
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  *stream = new_handle<cudaStream_t>();
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

SUCCEEDS(cudaEventDestroy)
SUCCEEDS(cudaEventQuery)
SUCCEEDS(cudaEventRecord)
SUCCEEDS(cudaEventRecordWithFlags)
SUCCEEDS(cudaStreamQuery)
SUCCEEDS(cudaStreamWaitEvent)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)

// The runtime: kernels. The compiler generates the calls of the names that begin with `__`.

void __cudaRegisterFunction(void**, const void* kernel, char*, const char* name) {
  Lock lock(mutex);
  context().kernel_names[kernel] = name;
}

cudaError_t __cudaGetKernel(const void** handle, const void* kernel) {
  *handle = kernel;
  return cudaSuccess;
}

cudaError_t __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes,
                                        cudaStream_t stream) {
  pushed_launch = {grid, block, shared_bytes, stream, nullptr, 0};
  return cudaSuccess;
}

cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes,
                                       cudaStream_t* stream) {
  *grid = pushed_launch.gridDim;
  *block = pushed_launch.blockDim;
  *shared_bytes = pushed_launch.dynamicSmemBytes;
  *stream = pushed_launch.stream;
  return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block, void**,
                               size_t shared_bytes, cudaStream_t) {
  return launch(kernel, grid, block, shared_bytes);
}

cudaError_t cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block, void**, size_t shared_bytes,
                             cudaStream_t) {
  return launch(kernel, grid, block, shared_bytes);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* kernel, void**) {
  return launch(kernel, config->gridDim, config->blockDim, config->dynamicSmemBytes);
}

cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute attribute, int value) {
  bool is_too_large = attribute == cudaFuncAttributeMaxDynamicSharedMemorySize &&
                      static_cast<size_t>(value) > card().shared_bytes_max;
  return is_too_large ? fail(cudaErrorInvalidValue) : cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* found, const void*) {
  *found = {};
  found->maxThreadsPerBlock = BLOCK_THREADS_MAX;
  found->numRegs = 32;
  found->maxDynamicSharedSizeBytes = card().shared_bytes_max;
  // torch has no code for 8.9, so such a card runs that for 8.6.
  found->binaryVersion = 10 * card().major + std::min(card().minor, 6);
  found->ptxVersion = found->binaryVersion;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* num_blocks, const void*,
                                                                   int, size_t, unsigned) {
  *num_blocks = 2;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* num_blocks, const void* kernel,
                                                          int num_threads, size_t shared_bytes) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(num_blocks, kernel, num_threads,
                                                                shared_bytes, 0);
}

// The driver: contexts, and the kernels that torch compiles at run time

CUresult cuInit(unsigned) { return initialize() ? CUDA_SUCCESS : CUDA_ERROR_NOT_INITIALIZED; }

CUresult cuDriverGetVersion(int* version) { return CUresult(cudaDriverGetVersion(version)); }

CUresult cuDeviceGetCount(int* num_devices) { return CUresult(cudaGetDeviceCount(num_devices)); }

CUresult cuDeviceGet(CUdevice* device, int index) {
  *device = index;
  return index ? CUDA_ERROR_INVALID_DEVICE : CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  return CUresult(cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), device));
}

CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = context().owner == getpid();
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* current) {
  *current = reinterpret_cast<CUcontext>(&context());
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* primary, CUdevice) { return cuCtxGetCurrent(primary); }

CUresult cuModuleLoadData(CUmodule* module, const void*) {
  *module = new_handle<CUmodule>();
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule, const char*) {
  *function = new_handle<CUfunction>();
  return CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = error == CUDA_ERROR_NOT_SUPPORTED ? "the null GPU lacks this function of the driver"
                                            : "an error of the null GPU";
  return CUDA_SUCCESS;
}

SUCCEEDS(cuCtxSetCurrent)
LAUNCHES(cuLaunchKernel)

// The driver: virtual memory, for the allocator's `expandable_segments`. The handle of a piece of
// memory is its size.

CUresult cuMemGetAllocationGranularity(size_t* num_bytes, const CUmemAllocationProp*,
                                       CUmemAllocationGranularity_flags) {
  *num_bytes = PAGE_BYTES;
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* start, size_t num_bytes, size_t, CUdeviceptr,
                             unsigned long long) {
  *start = reinterpret_cast<CUdeviceptr>(map_block(context().device_blocks, num_bytes));
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr start, size_t) {
  unmap_block(context().device_blocks, reinterpret_cast<void*>(start));
  return CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t num_bytes,
                     const CUmemAllocationProp*, unsigned long long) {
  *handle = num_bytes;
  return take(num_bytes) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  give_back(handle);
  return CUDA_SUCCESS;
}

CUresult cuMemUnmap(CUdeviceptr start, size_t num_bytes) {
  madvise(reinterpret_cast<void*>(start), num_bytes, MADV_DONTNEED);
  return CUDA_SUCCESS;
}

SUCCEEDS(cuMemMap)
SUCCEEDS(cuMemSetAccess)

// NVML, with which torch counts the cards, and lists their users when memory has run out

int nvmlDeviceGetCount_v2(unsigned* num_devices) {
  *num_devices = 1;
  return 0;
}

int nvmlDeviceGetHandleByPciBusId_v2(const char*, void** device) {
  *device = new_handle<void*>();
  return 0;
}

int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* num_processes, void*) {
  *num_processes = 0;
  return 0;
}

SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)
SUCCEEDS(nvmlDeviceGetGpuFabricInfoV)
SUCCEEDS(nvmlDeviceGetNvLinkRemoteDeviceType)
SUCCEEDS(nvmlDeviceGetNvLinkRemotePciInfo_v2)
SUCCEEDS(nvmlSystemGetCudaDriverVersion_v2)

// cuBLAS

int cublasCreate_v2(void** handle) {
  *handle = new_handle<void*>();
  return 0;
}

int cublasLtCreate(void** handle) { return cublasCreate_v2(handle); }

int cublasGetMathMode(void*, int* mode) {
  *mode = 0;
  return 0;
}

int cublasGetPointerMode_v2(void*, int* mode) {
  *mode = 0;
  return 0;
}

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*,
                                   int* num_algorithms) {
  *num_algorithms = 1;
  return 0;
}

SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasLtDestroy)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)
LAUNCHES(cublasDgemmStridedBatched)
LAUNCHES(cublasDgemm_v2)
LAUNCHES(cublasDotEx)
LAUNCHES(cublasGemmEx)
LAUNCHES(cublasGemmStridedBatchedEx)
LAUNCHES(cublasLtMatmul)
LAUNCHES(cublasSdot_v2)
LAUNCHES(cublasSgemmEx)
LAUNCHES(cublasSgemmStridedBatched)
LAUNCHES(cublasSgemm_v2)
LAUNCHES(cublasSgemv_v2)
LAUNCHES(cublasStrsmBatched)
LAUNCHES(cublasStrsm_v2)

}  // extern "C"
