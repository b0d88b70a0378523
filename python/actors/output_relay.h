#pragma once

#include <cstdint>
#include <filesystem>
#include <list>
#include <optional>
#include <string>
#include <string_view>

#include "teson/actor/actor.h"
#include "teson/base/thread.h"
#include "teson/hosts/host_files.h"

namespace teson::python {

/// Copies what procs print to this process's standard output, with a label, and to log files, with
/// the time. A proc writes to a spool file on its own host, so that even its last words before a
/// segfault arrive. A line with a carriage return, such as a progress bar, is drawn in place before
/// its end comes. Threads: any.
class OutputRelay {
 public:
  struct Source {
    std::uint64_t proc = 0;
    std::string label;
    std::filesystem::path spool;
    std::filesystem::path log;
    std::optional<actor::Actor<hosts::HostFiles>> agent;  ///< none on this host
  };

  OutputRelay();
  /// Copies the rest of all sources, whose procs have ended.
  ~OutputRelay();

  void add(Source source);
  /// The proc has ended: the rest of its output is copied, and its spool file removed.
  void end(std::uint64_t proc);

 private:
  struct Stream {
    Source source;
    std::uint64_t offset = 0;
    std::string unfinished{};  ///< the last line, until its end comes
    bool ended = false;        ///< under mutex_
  };
  void run();
  /// Reads each stream once, and returns whether one has more.
  bool copy_all();
  void emit(Stream& stream, const std::string& bytes, bool is_last);
  /// Returns the output that shows this line of a proc, without a newline.
  std::string show(const Source& source, std::string_view line, bool is_complete);

  Mutex mutex_;
  Condition changed_;
  std::list<Stream> streams_;  ///< only the thread reads and erases them
  bool closing_ = false;
  std::uint64_t drawing_proc_ = 0;  ///< whose progress bar is on the current line
  std::size_t drawing_width_ = 0;   ///< of that bar; 0 if the current line is empty
  Thread thread_;
};

}  // namespace teson::python
