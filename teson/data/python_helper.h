#pragma once

#include <functional>
#include <stop_token>
#include <string>
#include <string_view>
#include <utility>

#include <nlohmann/json_fwd.hpp>
#include <sys/types.h>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::data {

/// A child process that runs training/prepare, for what Python's libraries define: the Hub,
/// buckets, Parquet, chat templates and some tokenizers. It starts at the first call, and is
/// killed when this object or the calling thread ends. One thread.
///
/// The two exchange frames over a socket: a letter, a 32-bit length, and the payload. A request
/// ('q') is JSON, a NUL, and an argument of any bytes. The answer is any number of data frames
/// ('d'), and then a JSON result ('r'), an error in the user's input ('i'), another failure ('f'),
/// or word that memory ran out ('m').
class PythonHelper {
 public:
  using TakeData = std::function<Result<void>(std::string_view data)>;

  /// `python` is found as in a shell. If it is empty or "python3", TESON_PYTHON and then the
  /// virtual environment that came with the programs take precedence.
  explicit PythonHelper(std::string python, std::stop_token stop = {});
  ~PythonHelper();
  PythonHelper(const PythonHelper&) = delete;
  PythonHelper& operator=(const PythonHelper&) = delete;

  /// Replaces the stop, which then ends only a call that has been silent for `patience`.
  void stop_with(std::stop_token stop, Duration patience) {
    stop_ = std::move(stop);
    patience_ = patience;
  }

  /// `aborted` soon after a stop is requested. After an error, make no further call.
  Result<nlohmann::json> call(const nlohmann::json& request, std::string_view argument,
                              const TakeData& take);
  /// For a request that is answered by one data frame.
  Result<std::string> fetch(const nlohmann::json& request, std::string_view argument);

 private:
  Result<void> start();
  Result<void> wait_for(short events);
  Result<void> send(std::string_view bytes);
  /// The view is valid until the next call.
  Result<std::string_view> receive(std::size_t bytes);
  /// Kills and reaps the child; returns its wait status.
  int end();
  Failure ended_early();

  std::string python_;
  std::stop_token stop_;
  Duration patience_{};
  pid_t pid_ = -1;
  Fd socket_;
  std::string buffer_;
  std::size_t used_ = 0;
};

}  // namespace teson::data
