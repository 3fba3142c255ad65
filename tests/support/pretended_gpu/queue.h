// The streams of the device "far". Kernels run at once; this keeps the order and the time that they would have on a GPU.
#pragma once
#include <algorithm>
#include <chrono>
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_map>
#include <vector>

namespace queue {
// A place in a stream: when the device reaches it, and how many operations of each stream are known to precede it.
struct Point {
  double time = 0;
  std::map<int64_t, int64_t> done;
  void follow(const Point& other) {
    time = std::max(time, other.time);
    for (auto [stream, count] : other.done) done[stream] = std::max(done[stream], count);
  }
};

// The first byte of a tensor in its allocation, and the byte after its last.
using Range = std::pair<size_t, size_t>;
// For each stream, the number of its last operation on each range.
using Uses = std::map<int64_t, std::map<Range, int64_t>>;

// An allocation, with the operations that have read it and written it.
struct Block {
  size_t nbytes;
  int64_t stream;
  Uses read, written;
  bool is_shared = false;  // by record_stream
};

inline std::mutex lock;
inline auto& streams = *new std::vector<Point>(1);  // tensors outlive static objects
inline auto& blocks = *new std::unordered_map<const void*, Block>;
inline auto& freed = *new std::map<int64_t, std::vector<Block>>;  // since each stream's last allocation
inline auto& races = *new std::vector<std::string>;
inline auto& host = *new Point;  // what any thread has waited for
inline thread_local int64_t current = 0;
inline bool watches = false;
inline int64_t allocated = 0, peak = 0;

inline double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

inline Point reach(int64_t stream) {
  std::lock_guard held(lock);
  streams[stream].time = std::max(streams[stream].time, now());
  return streams[stream];
}

inline void wait(const Point& point) {
  std::this_thread::sleep_for(std::chrono::duration<double>(point.time - now()));
  std::lock_guard held(lock);
  host.follow(point);
}

inline void check(const Uses& earlier, Range range, int64_t stream, const char* what) {
  for (const auto& [other, uses] : earlier) {
    if (other == stream) continue;
    int64_t awaited = std::max(streams[stream].done[other], host.done[other]);
    for (auto [used, count] : uses) {
      if (count <= awaited || used.second <= range.first || range.second <= used.first) continue;
      races.push_back("stream " + std::to_string(stream) + " " + what + " " + std::to_string(range.second - range.first) +
                      " bytes without waiting for stream " + std::to_string(other));
      break;
    }
  }
}

inline void use(const void* memory, Range range, bool writes) {
  std::lock_guard held(lock);
  auto found = blocks.find(memory);
  if (found == blocks.end()) return;
  Block& block = found->second;
  check(block.written, range, current, writes ? "writes" : "reads");
  if (writes) check(block.read, range, current, "writes");
  (writes ? block.written : block.read)[current][range] = ++streams[current].done[current];
}

inline void* allocate(size_t nbytes) {
  void* memory = aligned_alloc(512, (nbytes + 511) / 512 * 512);
  std::lock_guard held(lock);
  for (const Block& block : freed[current]) {
    check(block.read, {0, block.nbytes}, current, "may reuse");
    check(block.written, {0, block.nbytes}, current, "may reuse");
  }
  freed[current].clear();
  blocks[memory] = Block{nbytes, current};
  peak = std::max(peak, allocated += nbytes);
  return memory;
}

// CUDA's allocator gives freed memory to the next tensor of the stream that has allocated it.
inline void release(void* memory) {
  if (!memory) return;
  {
    std::lock_guard held(lock);
    Block& block = blocks.at(memory);
    if (watches && !block.is_shared) freed[block.stream].push_back(block);
    allocated -= block.nbytes;
    blocks.erase(memory);
  }
  free(memory);
}

// Python holds a point as its time, followed by pairs of a stream and a count.
inline std::vector<double> packed(const Point& point) {
  std::vector<double> numbers{point.time};
  for (auto [stream, count] : point.done) numbers.insert(numbers.end(), {double(stream), double(count)});
  return numbers;
}

inline Point unpacked(const std::vector<double>& numbers) {
  Point point{numbers[0]};
  for (size_t k = 1; k < numbers.size(); k += 2) point.done[numbers[k]] = numbers[k + 1];
  return point;
}
}  // namespace queue
