// The device "far": tensors in host memory, the kernels of the CPU, and the rules of a GPU. See __init__.py.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>
#include <atomic>
#include <cstring>
#include <ctime>
#include <set>
#include "queue.h"
using at::Tensor; using c10::Device; using c10::IntArrayRef; using std::optional;
namespace {
constexpr auto FAR = c10::DeviceType::PrivateUse1;
const Device ONLY(FAR, 0);
std::atomic<int64_t> reads{0}, uploads{0}, bytes_down{0}, bytes_up{0}, kernel_nanoseconds{0};
thread_local int64_t own_waits = 0;
uint64_t model = 0;  // of the GPU: the same seed gives other numbers on another one
thread_local int inside = 0;
int64_t thread_time() {
  timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec * 1000000000 + time.tv_nsec;
}
bool times_kernels = false;
thread_local bool only_launches = false;  // kernels leave their results undefined
// A kernel runs while an object of this type lives.
struct Inside {
  Inside() { if (!inside++ && times_kernels) began = thread_time(); }
  ~Inside() { if (!--inside && began) kernel_nanoseconds += thread_time() - began; }
  int64_t began = 0;
};
// The host waits for all earlier work of the present stream.
void drain(std::atomic<int64_t>& count) {
  count++;
  own_waits++;
  queue::wait(queue::reach(queue::current));
}

// CUDA's allocator keeps freed memory. So the time in which the system takes pages back is no work of the host.
void release(void* p) {
  Inside within;
  queue::release(p);
}

struct Memory final : c10::Allocator {
  c10::DataPtr allocate(size_t n) override {
    void* p = n ? queue::allocate(n) : nullptr;
    return {p, p, &release, ONLY};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t n) const override { memcpy(to, from, n); }
} memory;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return FAR; }
  Device exchangeDevice(Device) const override { return ONLY; }
  Device getDevice() const override { return ONLY; }
  void setDevice(Device) const override {}
  void uncheckedSetDevice(Device) const noexcept override {}
  c10::Stream getStream(Device) const override { return c10::Stream(c10::Stream::DEFAULT, ONLY); }
  c10::Stream getDefaultStream(Device d) const override { return getStream(d); }
  c10::Stream getNewStream(Device d, int) const override { return getStream(d); }
  c10::Stream getStreamFromGlobalPool(Device d, bool) const override { return getStream(d); }
  c10::Stream exchangeStream(c10::Stream s) const override { return s; }
  void record(void**, const c10::Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  bool queryStream(const c10::Stream&) const override { return true; }
  void synchronizeStream(const c10::Stream&) const override {}
  void synchronizeEvent(void*) const override {}
  void synchronizeDevice(const c10::DeviceIndex) const override {}
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Dice final : c10::GeneratorImpl {
  at::Generator host = at::detail::createCPUGenerator();
  Dice() : GeneratorImpl(ONLY, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1)) {}
  void set_current_seed(uint64_t s) override { host.set_current_seed(s ^ model); }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }
  uint64_t current_seed() const override { return host.current_seed() ^ model; }
  uint64_t seed() override { return host.seed(); }
  void set_state(const c10::TensorImpl& s) override { host.unsafeGetGeneratorImpl()->set_state(s); }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override { return host.unsafeGetGeneratorImpl()->get_state(); }
  GeneratorImpl* clone_impl() const override { auto* d = new Dice; d->host = host.clone(); return d; }
};

// The device's global generator. Kernels of the CPU draw from it while an object of this type lives.
at::Generator global = at::detail::createCPUGenerator();
struct Drawing {
  static void swap() {
    at::Generator cpu = at::detail::getDefaultCPUGenerator();
    Tensor state = cpu.get_state();
    cpu.set_state(global.get_state());
    global.set_state(state);
  }
  Drawing() { swap(); }
  ~Drawing() { swap(); }
};

void grow(const c10::Storage& storage, size_t n) {
  auto data = memory.allocate(n);
  if (storage.data() && n) memcpy(data.get(), storage.data(), std::min(n, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(n);
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  at::Generator getNewGenerator(c10::DeviceIndex) const override { return at::make_generator<Dice>(); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  void resizePrivateUse1Bytes(const c10::Storage& s, size_t n) const override { grow(s, n); }
};
const bool ready = (c10::SetAllocator(FAR, &memory), at::RegisterPrivateUse1HooksInterface(new Hooks), true);

// The same memory, as a tensor of the host.
Tensor host(const Tensor& t) {
  if (!t.defined() || t.device().type() != FAR) return t;
  c10::DataPtr data(t.storage().mutable_data(), new c10::Storage(t.storage()),
                    [](void* kept) { delete static_cast<c10::Storage*>(kept); }, Device(c10::kCPU));
  c10::Storage storage(c10::Storage::use_byte_size_t(), t.storage().nbytes(), std::move(data), nullptr, false);
  Tensor out = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), t.dtype());
  out.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  out._set_conj(t.is_conj());
  out._set_neg(t.is_neg());
  return out;
}
const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1);
using Type = optional<c10::ScalarType>;
Tensor empty(IntArrayRef size, Type type, optional<c10::Layout>, optional<Device>, optional<bool>, optional<c10::MemoryFormat> format) {
  return at::detail::empty_generic(size, &memory, KEYS, c10::dtype_or_default(type), format);
}
Tensor empty_strided(IntArrayRef size, IntArrayRef stride, Type type, optional<c10::Layout>, optional<Device>, optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, &memory, KEYS, c10::dtype_or_default(type));
}
void fit(const Tensor& t) {
  size_t n = at::detail::computeStorageNbytes(t.sizes(), t.strides(), t.itemsize(), t.storage_offset());
  if (t.numel() && n > t.storage().nbytes()) grow(t.storage(), n);
}
const Tensor& resize(const Tensor& t, IntArrayRef size, optional<c10::MemoryFormat> format) {
  if (t.sizes() != size) t.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  if (format) t.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  fit(t);
  return t;
}
Tensor& set(Tensor& t, c10::Storage storage, int64_t offset, IntArrayRef size, IntArrayRef stride) {
  auto* impl = t.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  stride.empty() ? impl->set_sizes_contiguous(size) : impl->set_sizes_and_strides(size, stride);
  fit(t);
  return t;
}
// The present stream reads or writes a tensor. The gaps of a strided one count, too.
void use(const Tensor& t, bool writes) {
  if (!queue::watches || !t.numel()) return;
  size_t end = at::detail::computeStorageNbytes(t.sizes(), t.strides(), t.itemsize(), t.storage_offset());
  queue::use(t.storage().data(), {t.storage_offset() * t.itemsize(), end}, writes);
}
Tensor copy(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!from.is_cpu()) use(from, false);
  if (!to.is_cpu()) use(to, true);
  if (!inside && from.is_cpu() != to.is_cpu() && to.numel()) {
    // As with CUDA, the host converts the type.
    (to.is_cpu() ? bytes_down : bytes_up) += to.numel() * (to.is_cpu() ? from : to).itemsize();
    if (!non_blocking) drain(to.is_cpu() ? reads : uploads);
  }
  if (only_launches && !inside && !to.is_cpu()) return to;
  Inside within;
  host(to).copy_(host(from));
  return to;
}
Tensor copy_resize(const Tensor& from, const Tensor& to) {
  if (to.is_cpu()) to.resize_(from.sizes()); else resize(to, from.sizes(), std::nullopt);
  if (!to.is_cpu() && !to.is_non_overlapping_and_dense() && to.numel()) {
    for (auto s : to.strides()) if (!s) return to;
  }
  return copy(from, to, true);
}
c10::Scalar item(const Tensor& t) {
  use(t, false);
  if (!inside) drain(reads);
  return host(t).item();
}

// These must know a result, or its length, before they return.
bool waits_for_result(const std::string& name, const c10::IValue* arguments) {
  if (name == "aten::index" || name == "aten::_index_put_impl_") {
    for (const auto& index : arguments[1].toListRef()) {
      bool is_mask = index.isTensor() && index.toTensor().defined() && index.toTensor().scalar_type() == at::kBool;
      if (is_mask && !index.toTensor().is_cpu()) return name == "aten::index" || arguments[2].toTensor().numel() != 1;
    }
  }
  return name == "aten::nonzero" || name == "aten::equal" || name == "aten::masked_select";
}

// End a call without its kernel, if its only result is an argument that has its size already.
bool skip_kernel(const c10::FunctionSchema& schema, torch::jit::Stack* stack) {
  size_t count = schema.arguments().size();
  for (size_t k = 0; k < count && schema.returns().size() == 1; k++) {
    const auto* alias = schema.arguments()[k].alias_info();
    c10::IValue value = torch::jit::peek(*stack, k, count);
    if (alias && alias->isWrite() && value.isTensor() && value.toTensor().numel()) {
      torch::jit::drop(*stack, count);
      stack->push_back(value);
      return true;
    }
  }
  return false;
}

// CUDA converts the whole input of a reduction to the type of the result, except from 16 bits to float32 (ReduceOpsUtils.h).
size_t converted_bytes(const c10::FunctionSchema& schema, const c10::IValue* values) {
  static const std::set<std::string> reductions{
      "aten::sum", "aten::nansum", "aten::mean", "aten::prod", "aten::norm", "aten::linalg_vector_norm"};
  if (!reductions.count(schema.name())) return 0;
  const Tensor& input = values[0].toTensor();
  auto type = at::isIntegralType(input.scalar_type(), true) ? at::kLong : input.scalar_type();
  if (auto k = schema.argumentIndexWithName("out"); k && !input.is_complex()) type = values[*k].toTensor().scalar_type();
  if (auto k = schema.argumentIndexWithName("dtype"); k && !values[*k].isNone()) type = values[*k].toScalarType();
  bool widens_in_kernel = type == at::kFloat && input.is_floating_point() && input.itemsize() == 2;
  return type == input.scalar_type() || widens_in_kernel ? 0 : input.numel() * c10::elementSize(type);
}

// Some CUDA kernels refuse other addresses than multiples of 16 bytes (GroupedMMUtils.h). Here all products do so for weights.
void check_address(const Tensor& t) {
  if (!t.defined() || !t.numel()) return;
  const at::TensorBase& whole = t.is_view() ? t._base() : t;
  bool is_weight = whole.requires_grad() && whole.is_leaf();
  TORCH_CHECK(!is_weight || whole.storage_offset() * whole.itemsize() % 16 == 0, "expected a weight to be aligned to 16 bytes");
}

void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& name = op.schema().name();
  const auto& arguments = op.schema().arguments();
  auto* first = &(*stack)[stack->size() - arguments.size()];
  for (size_t k = 0; k < arguments.size(); k++) {
    auto& value = first[k];
    if (value.isGenerator()) {
      auto* dice = dynamic_cast<Dice*>(value.toGenerator().unsafeGetGeneratorImpl());
      TORCH_CHECK(dice, "Expected a 'far' device type for generator but found 'cpu' in ", name);
      value = dice->host;
    }
    if (arguments[k].name() == "indices" && value.isList() && !value.isTensorList()) continue;  // may be on the host
    std::vector<Tensor> found;
    if (value.isTensor()) found.push_back(value.toTensor());
    if (value.isTensorList() && name.rfind("aten::_foreach_copy", 0)) found = value.toTensorVector();
    for (auto& t : found) {
      if (name.ends_with("mm")) check_address(t);
      bool written = arguments[k].alias_info() && arguments[k].alias_info()->isWrite();
      TORCH_CHECK(!t.defined() || !t.is_cpu() || (!t.dim() && !written),
                  "Expected all tensors to be on the same device, but found far:0 and cpu: ", name, ", argument ", arguments[k].name());
    }
  }
  if (!inside && waits_for_result(name, first)) drain(reads);
  auto converted = memory.allocate(converted_bytes(op.schema(), first));
  if (only_launches && !inside && skip_kernel(op.schema(), stack)) return;
  optional<Drawing> drawing;
  if (!inside && op.hasTag(at::Tag::nondeterministic_seeded)) drawing.emplace();
  Inside within;
  at::native::cpu_fallback(op, stack);
}
Tensor conv(const Tensor& x, const Tensor& w, const optional<Tensor>& b, IntArrayRef stride, IntArrayRef padding, IntArrayRef dilation,
            bool transposed, IntArrayRef more, int64_t groups) {
  check_address(w);
  Inside within;
  return at::convolution(host(x), host(w), b ? optional<Tensor>(host(*b)) : b, stride, padding, dilation, transposed, more, groups).to(ONLY);
}
std::tuple<Tensor, Tensor, Tensor> conv_back(const Tensor& g, const Tensor& x, const Tensor& w, IntArrayRef stride, IntArrayRef padding,
    IntArrayRef dilation, bool transposed, IntArrayRef more, int64_t groups, std::array<bool, 3> mask) {
  Inside within;
  std::vector<int64_t> bias{g.size(1)};
  auto [a, b, c] = at::convolution_backward(host(g), host(x), host(w), bias, stride, padding, dilation, transposed, more, groups, mask);
  auto back = [](const Tensor& t) { return t.defined() ? t.to(ONLY) : t; };
  return {back(a), back(b), back(c)};
}
// Its schema does not say that it writes the running statistics, so the fallback would lose them.
std::tuple<Tensor, Tensor, Tensor> batch_norm(const Tensor& x, const optional<Tensor>& w, const optional<Tensor>& b,
    const optional<Tensor>& mean, const optional<Tensor>& var, bool training, double momentum, double eps) {
  Inside within;
  auto near = [&](const optional<Tensor>& t) {
    TORCH_CHECK(!t || !t->defined() || t->device() == x.device(), "Expected all tensors of batch_norm on the same device");
    return t ? optional<Tensor>(host(*t)) : t;
  };
  auto [out, m, v] = at::native_batch_norm(host(x), near(w), near(b), near(mean), near(var), training, momentum, eps);
  return {out.to(ONLY), m.to(ONLY), v.to(ONLY)};
}
bool compatible(const Tensor&, const Tensor&) { return true; }
void used_on(Tensor& t, c10::Stream) {
  std::lock_guard held(queue::lock);
  if (t.numel()) queue::blocks.at(t.storage().data()).is_shared = true;
}
std::vector<int64_t> waits() { return {reads.load(), uploads.load()}; }
}
TORCH_LIBRARY(far, m) {
  m.def("host", [](const Tensor& t) { return host(t); });
  m.def("use", use);
  m.def("waits", waits);
  m.def("own_waits", []() { return own_waits; });
  m.def("copied", []() { return std::vector<int64_t>{bytes_down.load(), bytes_up.load()}; });
  m.def("kernel_seconds", []() { times_kernels = true; return kernel_nanoseconds.load() / 1e9; });
  m.def("only_launch", [](bool only) { only_launches = only; });
  m.def("memory", []() { return std::vector<int64_t>{queue::allocated, queue::peak}; });
  m.def("reset_peak", []() { queue::peak = queue::allocated; });
  m.def("races", []() { std::lock_guard held(queue::lock); queue::watches = true; return queue::races; });
  m.def("new_stream", []() {
    std::lock_guard held(queue::lock);
    queue::streams.emplace_back();
    return int64_t(queue::streams.size() - 1);
  });
  m.def("current_stream", []() { return queue::current; });
  m.def("set_stream", [](int64_t stream) { queue::current = stream; });
  m.def("launch", [](double seconds) {
    queue::reach(queue::current);
    std::lock_guard held(queue::lock);
    return queue::streams[queue::current].time += seconds;
  });
  m.def("reach", [](int64_t stream) { return queue::packed(queue::reach(stream)); });
  m.def("reach_all", []() {
    std::lock_guard held(queue::lock);
    queue::Point all;
    for (const auto& stream : queue::streams) all.follow(stream);
    return queue::packed(all);
  });
  m.def("stream_waits", [](int64_t stream, std::vector<double> point) {
    std::lock_guard held(queue::lock);
    queue::streams[stream].follow(queue::unpacked(point));
  });
  m.def("host_waits", [](std::vector<double> point) {
    own_waits += point[0] > queue::now();
    queue::wait(queue::unpacked(point));
  });
  m.def("set_model", [](int64_t number) { model = number; });
  m.def("get_rng_state", []() { return global.get_state(); });
  m.def("set_rng_state", [](const Tensor& state) { global.set_state(state); });
}
TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>()); }
TORCH_LIBRARY_IMPL(aten, AutogradPrivateUse1, m) { m.impl("_has_compatible_shallow_copy_type", compatible); }
TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty); m.impl("empty_strided", empty_strided); m.impl("resize_", resize);
  m.impl("as_strided", at::native::as_strided_tensorimpl); m.impl("view", at::native::view);
  m.impl("_reshape_alias", at::native::_reshape_alias); m.impl("unfold", at::native::unfold);
  m.impl("view_as_real", at::native::view_as_real); m.impl("view_as_complex", at::native::view_as_complex);
  m.impl("set_.source_Storage", static_cast<Tensor& (*)(Tensor&, c10::Storage)>(at::native::set_));
  m.impl("set_.source_Tensor", at::native::set_tensor_); m.impl("set_.source_Storage_storage_offset", set);
  m.impl("_copy_from", copy); m.impl("_copy_from_and_resize", copy_resize); m.impl("_local_scalar_dense", item);
  m.impl("convolution_overrideable", conv); m.impl("convolution_backward_overrideable", conv_back);
  m.impl("_has_compatible_shallow_copy_type", compatible); m.impl("record_stream", used_on);
  m.impl("native_batch_norm", batch_norm);
}
