#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string_view>
#include <utility>

#include "teson/profile/recording.h"

namespace teson::profile {

class Recorder;

/// The recorder of the step that this thread is running; null unless that step is being profiled.
Recorder* current();

struct Label {
  enum class Style : std::uint8_t {
    nested,
    opaque,      ///< nothing else is recorded until it ends
    background,  ///< it runs beside the step loop, and may end on any thread
  };
  Kind kind = Kind::phase;
  std::string_view name, module, shapes;
  std::int64_t bytes = 0;
  Style style = Style::nested;
};

/// Records a span from its construction to its end. Without a recorder it does nothing.
///
///     const profile::Scope scope(profile::Label{.name = "optimizer"});
class Scope {
 public:
  Scope() = default;
  explicit Scope(const Label& label, Recorder* recorder = current()) {
    if (recorder != nullptr) [[unlikely]]
      begin(*recorder, label);
  }
  Scope(Scope&&) noexcept = default;
  Scope& operator=(Scope&& other) noexcept {
    end();
    recorder_ = std::move(other.recorder_);
    index_ = other.index_;
    return *this;
  }
  ~Scope() { end(); }

  void end() {
    if (recorder_) [[unlikely]]
      end_recorded();
  }
  bool is_recorded() const { return recorder_ != nullptr; }
  /// For Recorder::set_module.
  std::size_t index() const { return index_; }

 private:
  void begin(Recorder& recorder, const Label& label);
  void end_recorded();

  std::shared_ptr<Recorder> recorder_;
  std::size_t index_ = 0;
};

/// Calls `work` as a phase of the step, and returns its result.
template <typename Work>
auto in_phase(std::string_view name, const Work& work) {
  const Scope scope(Label{.name = name});
  return work();
}

}  // namespace teson::profile
