// A rank whose model or batches are Python's: the libraries that training/worker.py loads.
// rank.so links no libtorch, so it works beside any. The step loop runs without Python's lock,
// which each call of `Module` takes.
#include "teson/worker/rank.h"

#include <cstddef>
#include <optional>
#include <string>
#include <utility>

#include <nlohmann/json.hpp>

#include "python/engines/make_engine.h"
#include "teson/weights/open_checkpoint.h"
#include "teson/worker/stack.h"

namespace teson::python {
namespace {

// The checkpoint that was opened last. Of one thread.
std::optional<checkpoint::Reader> checkpoint;

}  // namespace

std::string& answer() {
  static std::string text;
  return text;
}

}  // namespace teson::python

TESON_EXPORT void teson_answer(const char* text) {
  teson::python::answer() = text;
}

TESON_EXPORT int teson_stack_file() {
  return teson::worker::python_stack_file();
}

TESON_EXPORT void teson_ask_about_servers_on(int socket) {
  teson::worker::ask_about_servers_on(socket);
}

/// For a process that is no worker. The text lives until the next call.
TESON_EXPORT const char* teson_main_thread_stack() {
  return (teson::python::answer() = teson::worker::main_thread_stack()).c_str();
}

/// Opens a run's newest checkpoint or a checkpoint by its folder; answers `step`, `elements` and
/// the `parameters` with their places, or an `error`, as JSON. The text lives until the next call.
TESON_EXPORT const char* teson_open_checkpoint(const char* folder) {
  using namespace teson;
  nlohmann::json found;
  if (auto opened = weights::open_checkpoint(folder)) {
    const auto& meta = opened->meta();
    found = {{"step", meta.step}, {"parameters", nlohmann::json::array()}};
    found["elements"] = opened->section_bytes("weights").value_or(0) / sizeof(float);
    for (const auto& parameter : meta.parameters) {
      found["parameters"].push_back(
          {{"name", parameter.name}, {"offset", parameter.offset}, {"shape", parameter.shape}});
    }
    python::checkpoint.emplace(std::move(*opened));
  } else {
    found = {{"error", opened.error().message}};
  }
  return (python::answer() = found.dump()).c_str();
}

/// Reads weights of the checkpoint that was opened last. Returns an error's words, or null.
TESON_EXPORT const char* teson_read_weight_range(float* weights, std::size_t first,
                                                 std::size_t elements) {
  const auto read = teson::python::checkpoint->read(
      "weights", first * sizeof(float), std::as_writable_bytes(std::span(weights, elements)));
  return read ? nullptr : (teson::python::answer() = read.error().message).c_str();
}

/// Runs this process as one rank; returns its exit status.
TESON_EXPORT int teson_run_rank(const TesonModule* module) {
  return teson::worker::run_rank([module](const teson::job::Config& config, std::size_t) {
    return teson::python::make_engine(config, *module);
  });
}
