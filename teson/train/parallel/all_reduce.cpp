#include "teson/train/parallel/all_reduce.h"

#include <algorithm>

#include "teson/base/check.h"
#include "teson/train/parallel/tree_sum.h"

namespace teson::train {
namespace {

// Rank r adds the r-th slice of the elements from `first` on, and sends its sum to all.
Result<void> all_reduce_round(const Column& column, Arrays& arrays, const AllReduce& job,
                              std::size_t first, std::size_t slice_elements) {
  const auto slice = [&](float* array, int rank) {
    const std::size_t begin =
        std::min(first + static_cast<std::size_t>(rank) * slice_elements, job.sum.size());
    return std::span(array + begin, std::min(slice_elements, job.sum.size() - begin));
  };
  const int own = column.communicator->rank();
  const std::span<float> sum = slice(job.sum.data(), own);
  Exchange scatter{.name = "teson::all_reduce"}, gather = scatter;
  Terms terms;
  for (int rank = 0; rank < column.communicator->size(); ++rank) {
    const std::vector<TreeNode>& nodes = job.held[static_cast<std::size_t>(rank)];
    for (std::size_t i = 0; i < nodes.size() && !sum.empty(); ++i) {
      const auto term = job.scratch.subspan(terms.size() * slice_elements, sum.size());
      terms[nodes[i]] = term.data();
      if (rank == own) {
        arrays.copy(slice(job.parts[i], own), term.data());
      } else {
        scatter.receive(term, rank);
      }
    }
    if (rank == own) continue;
    for (float* const part : job.parts)
      scatter.send(slice(part, rank), rank);
    gather.send(sum, rank);
    gather.receive(slice(job.sum.data(), rank), rank);
  }
  // Loading a kernel can block the host, so none is launched behind a pending transfer.
  const auto run = [&](const Exchange& exchange) -> Result<void> {
    if (!column.transport) return {};
    TESON_TRY_VOID(column.transport->run(exchange));
    return column.transport->wait();
  };
  TESON_TRY_VOID(run(scatter));
  if (!sum.empty())
    arrays.copy({tree_sum(arrays, terms, job.lanes, sum.size()), sum.size()}, sum.data());
  return run(gather);
}

}  // namespace

Result<void> all_reduce(const Column& column, Arrays& arrays, const AllReduce& job) {
  constexpr auto alignment = static_cast<std::size_t>(flat_alignment);
  const std::size_t ranks = job.held.size();
  std::size_t terms = 0;
  for (const auto& nodes : job.held)
    terms += nodes.size();
  TESON_CHECK(terms > 0 && job.scratch.size() >= terms * alignment, terms, job.scratch.size());
  TESON_CHECK(column.transport || ranks == 1, ranks);
  const std::size_t slice_elements =
      std::min(job.scratch.size() / terms, job.sum.size() / ranks + alignment) / alignment *
      alignment;
  // A replica that fails while it computes is noticed here, with no kernel waiting for it.
  if (column.transport) TESON_TRY_VOID(column.communicator->barrier().wait());
  for (std::size_t first = 0; first < job.sum.size(); first += ranks * slice_elements) {
    TESON_TRY_VOID(all_reduce_round(column, arrays, job, first, slice_elements));
    job.on_progress();
  }
  if (!column.transport) return {};
  return confirm_delivery(*column.communicator, *column.transport);
}

}  // namespace teson::train
