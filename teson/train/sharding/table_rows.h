#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/group.h"

namespace teson::train {

/// Rows of a table, [rows, columns] in memory order, that the ranks of a group look up: mostly a
/// small part of all. Alone these are read of the weights, and alone these are not zero in the
/// gradient. So no others are sent.
///
/// The table is shared: rank r has elements [cuts[r], cuts[r + 1]). Calls are made by all ranks
/// together (see Group).
class TableRows {
 public:
  TableRows(std::size_t rows, std::size_t columns) : rows_(rows), columns_(columns) {}

  /// Adds what each rank looks up, `rows` here.
  Result<void> add(const Group& group, std::span<const std::int64_t> rows);
  /// Adds those of another pass.
  void add(const TableRows& others);
  /// Whether they are few enough to be sent apart from the others; the same on all ranks.
  bool are_few() const { return 2 * numbers_.size() <= rows_; }

  /// Brings them to everybody's `table`, from those who have them.
  Result<void> gather(const Group& group, std::span<std::byte> table,
                      std::span<const std::size_t> cuts) const;
  /// Communicator::reduce_scatter of gradients, each zero but for these rows.
  Result<void> reduce_scatter(const Group& group, std::span<const float> gradient,
                              std::span<const std::size_t> cuts, std::span<float> sum) const;

 private:
  std::size_t packed_before(std::size_t element) const;
  std::vector<std::size_t> packed(std::span<const std::size_t> cuts) const;
  template <typename Copy>
  void each(std::size_t begin, std::size_t end, const Copy& copy) const;

  std::size_t rows_, columns_;        ///< of the table
  std::vector<std::size_t> numbers_;  ///< of these rows, ascending
};

}  // namespace teson::train
