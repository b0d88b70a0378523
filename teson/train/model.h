#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/parameter_table.h"
#include "teson/train/flat_layout.h"
#include "teson/train/state/partition.h"

namespace teson::train {

/// All weights as passes read them, each kind in the order of its layout. An array is empty if its
/// buckets are transient.
struct WholeWeights {
  std::span<std::byte> trained, frozen;
};

/// A model of any kind without its code: its parameters, their initial values, and a place for each
/// in host memory. That place is zero and takes no memory until it is written to, so a rank pays
/// only for what it holds: on a device nothing, once its store has the initial values.
///
/// Elements are numbered through layout() and then through frozen_layout(). A range of them begins
/// and ends with a block or a gap. Averaged buffers count as trained. One thread at a time.
class Model {
 public:
  /// Writes the initial values of a parameter from its element `first` on, which begins a block.
  using Draw =
      std::function<Result<void>(std::size_t parameter, std::int64_t first, std::span<float> into)>;
  /// The dtypes in which passes read the weights.
  struct Dtypes {
    job::Compute trained = job::Compute::fp32, frozen = job::Compute::fp32;
  };

  /// Without `draw`, the caller writes the initial values to master(), and none may be frozen.
  /// Throws std::bad_alloc.
  Model(job::ParameterTable parameters, Dtypes dtypes, Draw draw,
        std::optional<Partition> partition = {});

  /// With their offsets.
  const job::ParameterTable& parameters() const { return parameters_; }
  const FlatLayout& layout() const { return layout_; }
  const FlatLayout& frozen_layout() const { return frozen_layout_; }
  /// Which part of a model-parallel model this is; null for a whole one.
  const Partition* partition() const { return partition_ ? &*partition_ : nullptr; }
  const Dtypes& dtypes() const { return dtypes_; }
  /// The bytes of an element as passes read it.
  std::size_t width_at(std::int64_t element) const;

  /// In fp32. Whoever changes them calls publish() before the next pass.
  std::span<float> master() const { return master_; }
  /// In fp32 the trained ones are master(). Each array has pages of its own (base/pages.h), so that
  /// shared memory can take their place.
  const WholeWeights& weights() const { return weights_; }
  /// Keeps these arrays alive.
  const std::vector<std::shared_ptr<std::byte[]>>& pages() const { return pages_; }
  /// Rounds master weights to the compute dtype. Threads may publish different ranges at once.
  void publish(std::int64_t begin, std::int64_t end) const;
  /// Writes the initial values of a range to master() or to the frozen weights.
  Result<void> load(std::int64_t begin, std::int64_t end) const;
  /// Loads all frozen weights, unless this has been done.
  Result<void> load_frozen();
  /// Gives the memory of a range of one kind back.
  void clear(std::int64_t begin, std::int64_t end) const;

  /// Shows the initial values of a range in chunks, each with its first element.
  using Visit = std::function<void(std::int64_t first, std::span<const float> values)>;
  Result<void> visit_initial(std::int64_t begin, std::int64_t end, const Visit& show) const;
  /// Draw, from any element on.
  Result<void> read_initial(std::size_t parameter, std::int64_t first, std::span<float> into) const;

 private:
  std::span<std::byte> allocate(std::int64_t elements, std::size_t width);
  std::span<std::byte> weights_in(std::int64_t begin, std::int64_t end) const;

  job::ParameterTable parameters_;
  Dtypes dtypes_;
  Draw draw_;
  std::optional<Partition> partition_;
  FlatLayout layout_, frozen_layout_;
  std::vector<std::shared_ptr<std::byte[]>> pages_;
  std::span<float> master_;
  WholeWeights weights_;
  bool has_loaded_frozen_ = false;
};

}  // namespace teson::train
