#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/flat_layout.h"

namespace teson::train {

/// A tensor-parallel rank's part of a parameter. Seen as [rows, parts, width], it has [:, part, :].
struct TensorSlice {
  std::size_t rows = 1, parts = 1, width = 0, part = 0;

  static TensorSlice of(std::span<const std::int64_t> shape, int dimension, int parts, int part);
  /// Reads the part's elements from `first` on through `whole`, which reads the parameter's.
  Result<void> read(std::size_t first, std::span<float> into, const ReadFloats& whole) const;
};

/// Which part of a model's trained parameters a rank has under tensor and pipeline parallelism.
/// A stage has neighbouring entries of the whole layout, and its ranks an equal slice of each. So
/// no element is there twice, and norms, hashes and checkpoints need no owners.
class Partition {
 public:
  struct Placement {
    int stage = 0;
    int dimension = 0;  ///< that tensor parallelism splits
  };
  /// `placements`: by entry of `whole`, with ascending stages.
  Partition(FlatLayout whole, std::vector<Placement> placements, int stage, int parts, int part);

  const FlatLayout& whole() const { return whole_; }
  /// This rank's parameters.
  const FlatLayout& local() const { return local_; }
  /// Entry i of local() is a slice of entry first_entry() + i of whole().
  std::size_t first_entry() const { return first_entry_; }
  int stage_of(std::size_t whole_entry) const { return placements_[whole_entry].stage; }
  TensorSlice slice_of(std::size_t whole_entry) const;
  /// Stage s has blocks [cuts[s], cuts[s + 1]) of this tensor-parallel rank's slice of the model.
  std::vector<std::size_t> block_cuts() const;

  /// Reads elements of local() from `first` on through `whole`, which reads those of whole().
  Result<void> read(std::size_t first, std::span<float> into, const ReadFloats& whole) const;

 private:
  FlatLayout whole_, local_;
  std::vector<Placement> placements_;
  int parts_, part_;
  std::size_t first_entry_ = 0;
};

}  // namespace teson::train
