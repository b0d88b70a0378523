#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/graph/graph.h"
#include "teson/graph/region.h"

namespace teson::graph::gpu {

/// How a region's work is divided among a GPU's threads, which fixes the order of every sum. The
/// order within a row depends on the number of columns alone.
///
/// `lanes` threads share a row. Each takes `width` neighbouring columns, `rounds` times. Such a
/// group of threads works through one chunk of rows, and leaves its column sums in scratch memory.
struct ThreadLayout {
  ThreadLayout(const RegionDescription& region, std::int64_t row_count);

  int width, lanes, rounds;
  int threads;  ///< of a block
  std::int64_t rows, chunk_rows = 1;
  std::int64_t chunk_floats = 0;     ///< of scratch memory
  std::vector<std::int64_t> places;  ///< by variable: of a column sum within those

  std::int64_t chunks() const { return ceil_div(rows, chunk_rows); }
  int chunks_per_block() const { return threads / lanes; }
};

/// A region of a graph for GPUs. On a device, the executor launches the kernel that source()
/// defines (region_kernels.h). run() interprets the description on the host, with the same bits.
class GpuRegion final : public Kernel {
 public:
  GpuRegion(RegionDescription description, std::string name);

  std::string name() const override { return name_; }
  void run(std::span<const void* const> arguments, std::span<void* const> results) override;

  const RegionDescription& description() const { return description_; }
  const ThreadLayout& layout() const { return layout_; }
  /// Floats of the node's last result; none if there are no column sums.
  std::int64_t scratch() const { return layout_.chunks() * layout_.chunk_floats; }

 private:
  RegionDescription description_;
  ThreadLayout layout_;
  std::string name_;
};

/// Computes the first `layout.rows` rows on the host, in the order of a GPU's threads.
void run_on_host(const RegionDescription& region, const ThreadLayout& layout,
                 std::span<const void* const> arguments, std::span<void* const> results);

/// The kernel's source from its parameter list on, so equal regions have equal text. It takes the
/// arguments, the results with the scratch memory, and `rows` and `chunk_rows` as int64.
std::string region_source(const RegionDescription& region, const ThreadLayout& layout);

}  // namespace teson::graph::gpu
