#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "teson/base/clock.h"
#include "teson/torchrun/history.h"

namespace teson::torchrun {

struct JobProgress;

/// A rank's report that it is about to change files.
struct Write {
  Save save{};             ///< holds only the paths that the rank has not reported yet
  std::string kept{};      ///< the label under which the rank keeps the replaced files
  std::string replaces{};  ///< an existing path that the write replaces, or empty
  bool begins = false;     ///< a known writer begins, and will report its end
  /// The rank only asks for the verdict, before it appends to a file as an earlier attempt did.
  bool appends = false;
  bool waits = false;  ///< the rank waits for the order `may_write`
  /// No code after this write has to be repeated, as when a handler of a signal saves.
  bool is_final = false;

  static Write read(JsonFields& fields);
};

bool is_within(std::string_view path, std::string_view place);

/// Tracks the saves of one attempt until they are complete. A `count` is a number of steps in the
/// attempt.
class OpenSaves {
 public:
  /// How all ranks have exited by themselves, if they have.
  enum class Exit : std::uint8_t { none, at_signal, at_end };

  explicit OpenSaves(JobProgress& job) : job_(job) {}

  /// `write.save.step` is the job's step.
  void on_write(std::int64_t count, const Write& write);
  void on_written(std::int64_t count, bool ends, const std::string& name);
  void on_moved(const std::string& source, const std::string& target);
  /// A rank's framework has finished its checkpoint.
  void on_saved(std::int64_t count) { ++open_[count].ranks_saved; }
  /// Completes the saves that are over, now that all ranks have made `steps` steps.
  void complete(std::int64_t steps, int world_size, Exit exit = Exit::none);
  /// Whether a known writer is at work.
  bool is_writing() const;
  /// The labels of kept files that are no longer needed.
  std::vector<std::string> take_obsolete() { return std::exchange(obsolete_, {}); }

 private:
  struct Open {
    std::optional<std::size_t> index{};  ///< in History::saves, if it may be a checkpoint
    std::set<std::string> labels{};
    Instant began = now();
    int writes = 0;  ///< the number of writes under way
    int ranks_saved = 0;
    bool holds_weights = false;
    bool is_in_background = false;
  };

  void record(const Open& open, bool is_durable);
  void on_complete(std::int64_t count, std::int64_t steps, const Open& open, Exit exit);
  void release(const std::set<std::string>& labels, bool discards = true);

  JobProgress& job_;
  std::map<std::int64_t, Open> open_;
  std::int64_t newest_complete_ = 0;
  /// The labels of the newest complete save, if that save may still have been writing: in the
  /// background, or when the ranks exited on a signal. The kept files stay until a later save is
  /// complete or the script ends.
  std::set<std::string> lingering_;
  bool has_kept_finite_state_ = false;
  std::vector<std::string> obsolete_;
};

}  // namespace teson::torchrun
