#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <unordered_map>

#include "teson/base/clock.h"
#include "teson/base/thread.h"
#include "teson/profile/device_clock.h"
#include "teson/profile/recording.h"
#include "teson/profile/scope.h"

namespace teson::profile {

/// Collects the Scopes of one step. With a device, each is timed twice: on the host, and by events
/// on the stream that is current. It must be owned by a shared_ptr. Threads: any.
class Recorder : public std::enable_shared_from_this<Recorder> {
 public:
  /// Later operators of a step are only counted. Other spans have as much room again.
  static constexpr std::size_t operators_max = std::size_t{1} << 18;

  /// While it lives, `recorder` is current() on this thread.
  class Use {
   public:
    explicit Use(Recorder& recorder);
    ~Use();
    Use(const Use&) = delete;
    Use& operator=(const Use&) = delete;
  };

  explicit Recorder(std::unique_ptr<DeviceClock> device = nullptr);

  /// For a span whose module is known only later.
  void set_module(std::size_t index, std::string_view module);
  /// Tells the user what cannot be recorded.
  void note(std::string text);
  /// Ends the recording, and all spans that are still open. The result is nested. `patience` is how
  /// long the device may take to finish what is queued.
  Recording finish(Duration patience);

 private:
  friend class Scope;
  struct Entry {
    Span span;
    Label::Style style = Label::Style::nested;
    std::optional<std::size_t> begin_mark, end_mark;
  };
  struct TextHash : std::hash<std::string_view> {
    using is_transparent = void;
  };

  std::optional<std::size_t> begin(const Label& label);
  void end(std::size_t index);
  std::uint32_t index_of(std::string_view text);
  void add_device_tracks(Duration patience);
  void add_background_tracks();

  Mutex mutex_;
  std::unique_ptr<DeviceClock> device_;
  std::deque<Entry> entries_;
  Recording recording_;
  std::unordered_map<std::string, std::uint32_t, TextHash, std::equal_to<>> indices_;
  std::set<std::string> notes_;
  bool is_opaque_ = false;
  bool is_finished_ = false;
};

}  // namespace teson::profile
