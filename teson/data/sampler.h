#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/batch.h"
#include "teson/data/sequences.h"
#include "teson/data/stages.h"
#include "teson/data/token_shards.h"

namespace teson::data {

/// A keyed bijection of [0, size): which sample is drawn at which place of an epoch, in constant
/// memory. A balanced Feistel network of six rounds over the next even power of two, walked until
/// it falls inside (Black and Rogaway, "Ciphers with arbitrary finite domains", 2002). Threads:
/// any.
class Permutation {
 public:
  /// size >= 1.
  Permutation(std::uint64_t size, std::uint64_t seed, std::uint64_t epoch);
  /// position < size.
  std::uint64_t operator()(std::uint64_t position) const;

 private:
  static constexpr int rounds = 6;
  std::uint64_t size_;
  int half_bits_;
  std::uint64_t keys_[rounds];
};

/// Samples are drawn from several stretches of the split, each as often as its weight says.
struct MixturePart {
  std::uint64_t tokens = 0;  ///< they follow each other from the first token on
  double weight = 1;         ///< above 0; only their ratios count
};

/// Of as many parts as there are weights; none without weights.
std::vector<MixturePart> make_mixture(const std::vector<std::uint64_t>& tokens,
                                      const std::vector<double>& weights);

struct SamplerOptions {
  std::uint64_t seed = 1;
  std::uint32_t lanes = 1;            ///< L
  std::uint32_t microbatches = 1;     ///< M, of a lane in a step
  std::uint32_t rows = 1;             ///< B, of a microbatch
  std::uint32_t sequence_length = 1;  ///< T
  std::vector<MixturePart> parts;     ///< none: the whole split, each sample once an epoch
  DocumentLayout layout;
  /// A Stage::Part::name for each of `parts`, or one for the whole split.
  std::vector<std::uint64_t> names;
  std::vector<std::string> drawn;  ///< data.drawn
};

/// The order of samples: a pure function of (seed, step, lane, microbatch, row), whoever asks and
/// in whatever order. Sample i is tokens [i·T, i·T + T] of the training split: T + 1 of them,
/// neighbours share one. A row has the draw number n = ((step·L + lane)·M + microbatch)·B + row; it
/// is sample permutation_epoch(n mod samples) of epoch n / samples. So every epoch holds each
/// sample once, in another order, and a step may lie across the end of one. The tokens after the
/// last whole window are not used. With conversations, the samples are the rows of Sequences.
///
/// With parts, each has samples and epochs of its own. Draws go in blocks of 65,536, in which each
/// part has a number of places by its weight; a permutation of the block says which. A part leaves
/// out the draws that earlier stages have taken from a part of its name, and n counts the steps
/// from first_step() on.
///
/// Immutable. Threads: any.
class Sampler {
 public:
  /// `invalid` if the split has fewer tokens than one step needs, L·M·B·T + 1, or a part too few
  /// for one sample; the message says both numbers and what to change.
  static Result<Sampler> make(TokenStream tokens, const SamplerOptions& options);

  const SamplerOptions& options() const { return options_; }
  std::uint64_t samples() const { return samples_; }  ///< in an epoch
  std::uint64_t samples_per_step() const;
  PackingCounts packing() const;
  /// The steps before it were those of earlier stages, and get this one's samples.
  std::uint64_t first_step() const { return first_step_; }
  /// What it draws up to so many steps, for the `drawn` of a later run.
  Stage stage_after(std::uint64_t steps) const;
  /// step >= 0; lane < L, microbatch < M, row < B (checked).
  SampleId sample(std::uint64_t step, std::uint32_t lane, std::uint32_t microbatch,
                  std::uint32_t row) const;
  std::vector<SampleId> samples_of(std::uint64_t step, std::uint32_t lane,
                                   std::uint32_t microbatch) const;
  /// `failed`, naming the file, if a shard was cut short or cannot be read.
  Result<Batch> read(std::uint64_t step, std::uint32_t lane, std::uint32_t microbatch) const;
  /// See Sequences::ranges_of.
  std::vector<TokenRange> ranges_of(SampleId id) const;

 private:
  /// A stretch of the split with samples of its own.
  struct Part {
    Sequences sequences;
    std::uint64_t first_sample;
    std::uint64_t first_place, places;  ///< in a block of draws
    std::uint64_t name = 0;
    Undrawn undrawn{};
  };
  Sampler(TokenStream tokens, SamplerOptions options);
  Result<void> set_parts();
  Result<void> follow_stages();
  const Part& part_of(SampleId id) const;
  std::uint64_t draws_before(std::uint64_t step) const;

  TokenStream tokens_;
  SamplerOptions options_;
  std::uint64_t samples_ = 0;
  std::uint64_t first_step_ = 0;
  std::vector<Part> parts_;
};

/// A fixed list of windows of the validation split, the same for everybody: at most batches_max ·
/// rows, spread evenly over the split, never overlapping in their targets. Immutable. Threads: any.
class ValidationSet {
 public:
  /// batches_max >= 1. `invalid` if the split has fewer than sequence_length + 1 tokens.
  static Result<ValidationSet> make(TokenStream tokens, std::uint32_t rows,
                                    std::uint32_t sequence_length, std::uint32_t batches_max,
                                    const DocumentLayout& layout = {});
  /// The same for the tokens from `begin` to `end` of the split.
  static Result<ValidationSet> make(TokenStream tokens, std::uint64_t begin, std::uint64_t end,
                                    std::uint32_t rows, std::uint32_t sequence_length,
                                    std::uint32_t batches_max, const DocumentLayout& layout);
  const PackingCounts& packing() const { return sequences_->counts(); }
  std::uint64_t windows() const { return windows_; }
  std::uint32_t batches() const;
  /// Batch `index` < batches(): rows of it, the last one perhaps fewer.
  Result<Batch> read(std::uint32_t index) const;

 private:
  ValidationSet() = default;
  TokenStream tokens_ = TokenStream::from_memory({});
  std::uint32_t rows_ = 1;
  std::uint64_t windows_ = 0;
  std::optional<Sequences> sequences_;
};

}  // namespace teson::data
