#include "teson/train/sharding/mapped_arrays.h"

#include <algorithm>
#include <atomic>
#include <optional>

#include "teson/base/pages.h"
#include "teson/comm/merge_plan.h"
#include "teson/comm/work.h"
#include "teson/plan/buckets.h"
#include "teson/profile/scope.h"
#include "teson/train/sharding/group_memory.h"

namespace teson::train {
namespace {

// What a thread adds at once.
constexpr std::size_t tile_elements = 64 * 1024;
// What a rank shows the others at once, where its gradient is to take little memory. There are two
// such windows: one is added up while the next one is filled.
constexpr std::size_t window_elements_max = 256 * flat_block;

class MappedArrays final : public SharedArrays {
 public:
  explicit MappedArrays(const Parts& of) : SharedArrays(of) {}

  /// Whether all ranks have the same memory now.
  Result<bool> map(const std::vector<std::span<std::byte>>& weights);

  Result<void> weights_changed() override {
    publish_pieces();
    return group().ranks().barrier().wait();
  }
  Result<void> fetch(std::size_t, std::size_t) override { return {}; }
  void forget(std::size_t, std::size_t) override {}

  Take sum_into(std::span<float> shard) const override {
    return [this, shard](std::size_t begin, std::span<const float> part) {
      const Shards::Piece own = shards().piece(group().rank(), begin, begin + part.size());
      const profile::Scope scope(
          profile::Label{.kind = profile::Kind::collective,
                         .name = "reduce-scatter",
                         .bytes = static_cast<std::int64_t>(part.size_bytes())});
      if (own.elements > 0) add(own.begin - begin, shard.subspan(own.place, own.elements));
      return comm::ended_work({});
    };
  }

  std::size_t own_common_bytes() const override {
    return own_common_bytes_ + SharedArrays::own_common_bytes();
  }

 private:
  Result<void> gather(std::span<const std::size_t>, const std::optional<Lookup>&) override {
    return {};
  }
  void drop(std::size_t) override {}
  float* gradient() const override { return in_buckets() ? gradient_.get() : own_window(); }

  Result<void> give(std::size_t bucket) override;
  Result<void> end_lane() override;
  Result<void> show(std::size_t begin, std::size_t elements);
  Result<void> take_shown();
  void add(std::size_t first, std::span<float> sum) const;

  // The one that was filled last.
  float* window(std::size_t rank) const {
    return reinterpret_cast<float*>(windows_.get() + rank * window_bytes()) +
           (is_second_ ? window_elements_ : 0);
  }
  float* own_window() const { return window(static_cast<std::size_t>(group().rank())); }
  // Of one rank.
  std::size_t window_bytes() const {
    return whole_pages((in_buckets() ? 2 : 1) * window_elements_ * sizeof(float));
  }

  comm::MergePlan plan_;
  std::size_t window_elements_ = 0;
  std::size_t own_common_bytes_ = 0;
  std::shared_ptr<std::byte[]> windows_;  ///< of all ranks
  Array gradient_;                        ///< where the windows hold parts of it alone
  bool is_second_ = false;
  /// Of this rank's gradient, in its window. All others have filled theirs once `told_` has ended.
  struct Shown {
    std::size_t begin, elements;
  };
  std::optional<Shown> shown_;
  std::optional<comm::Work> told_;
};

Result<bool> MappedArrays::map(const std::vector<std::span<std::byte>>& weights) {
  const auto largest_bucket =
      static_cast<std::size_t>(plan::prefetch_window(shards().buckets(), {}));
  window_elements_ = in_buckets() ? std::min(largest_bucket, window_elements_max) : elements();
  const auto ranks = static_cast<std::size_t>(group().size());
  std::size_t bytes = ranks * window_bytes();
  for (const auto array : weights)
    bytes += whole_pages(array.size());
  TESON_TRY(const Fd file, open_group_memory(group(), bytes));
  if (!file) return false;

  TESON_TRY(windows_, map_group_memory(file, ranks * window_bytes()));
  own_common_bytes_ = window_bytes();
  std::size_t offset = ranks * window_bytes();
  for (const auto array : weights) {
    const std::size_t width = array.size() / elements();
    std::vector<std::span<const std::byte>> kept;
    for (const Shards::Piece& piece : pieces()) {
      kept.push_back(array.subspan(piece.begin * width, piece.elements * width));
      own_common_bytes_ += kept.back().size();
    }
    TESON_TRY_VOID(put_group_memory(file, offset, array, kept));
    offset += whole_pages(array.size());
  }
  std::vector<TreeNode> leaves;
  for (std::size_t rank = 0; rank < ranks; ++rank)
    leaves.push_back({0, static_cast<int>(rank)});
  TESON_TRY(plan_, comm::MergePlan::along_tree(leaves, group().size()));
  if (!in_buckets()) return true;
  gradient_ = parts().arrays.allocate(elements());
  clear_pages(std::as_writable_bytes(std::span(gradient_.get(), elements())));
  return true;
}

Result<void> MappedArrays::give(std::size_t bucket) {
  const auto [begin, end] = range(bucket);
  if (!in_buckets()) return show(begin, end - begin);
  for (std::size_t first = begin; first < end; first += window_elements_)
    TESON_TRY_VOID(show(first, std::min(window_elements_, end - first)));
  clear_pages(std::as_writable_bytes(std::span(gradient() + begin, end - begin)));
  return {};
}

// The pass goes on meanwhile. Only at the next part each rank waits for the others, when they have
// mostly come. Then all of them have added the part before, whose window is free.
Result<void> MappedArrays::show(std::size_t begin, std::size_t elements) {
  TESON_TRY_VOID(take_shown());
  if (in_buckets()) {
    is_second_ = !is_second_;
    std::copy_n(gradient() + begin, elements, own_window());
  }
  shown_ = {begin, elements};
  told_ = group().ranks().barrier();
  return {};
}

Result<void> MappedArrays::take_shown() {
  if (!told_) return {};
  TESON_TRY_VOID(told_->wait());
  told_.reset();
  TESON_TRY_VOID(take()(shown_->begin, {own_window(), shown_->elements}).wait());
  on_taken(shown_->begin, shown_->begin + shown_->elements);
  return {};
}

Result<void> MappedArrays::end_lane() {
  TESON_TRY_VOID(take_shown());
  TESON_TRY_VOID(group().ranks().barrier().wait());
  if (!in_buckets()) std::fill_n(gradient(), elements(), 0.0F);
  return {};
}

// The sum of what all ranks show, from element `first` of it on.
void MappedArrays::add(std::size_t first, std::span<float> sum) const {
  const std::size_t tiles = (sum.size() + tile_elements - 1) / tile_elements;
  parts().parallel_for(static_cast<std::int64_t>(tiles), [&](std::int64_t tile, std::int64_t last) {
    static const std::atomic<bool> never = false;
    std::vector<const float*> terms(static_cast<std::size_t>(group().size()));
    for (; tile < last; ++tile) {
      const std::size_t begin = static_cast<std::size_t>(tile) * tile_elements;
      for (std::size_t rank = 0; rank < terms.size(); ++rank)
        terms[rank] = window(rank) + first + begin;
      plan_.run(terms, sum.data() + begin, std::min(tile_elements, sum.size() - begin), never);
    }
  });
}

}  // namespace

Result<std::unique_ptr<SharedArrays>> mapped_arrays(const SharedArrays::Parts& parts) {
  const Model& model = parts.engine.model();
  std::vector<std::span<std::byte>> weights{std::as_writable_bytes(model.master())};
  if (model.dtypes().trained == job::Compute::bf16) weights.push_back(model.weights().trained);
  auto arrays = std::make_unique<MappedArrays>(parts);
  TESON_TRY(const bool is_mapped, arrays->map(weights));
  if (!is_mapped) return nullptr;
  return arrays;
}

}  // namespace teson::train
