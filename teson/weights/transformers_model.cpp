#include "teson/weights/transformers_model.h"

#include <string_view>

#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/data/python_helper.h"
#include "teson/weights/base_model.h"
#include "teson/weights/provide_base.h"

namespace teson::weights {
namespace fs = std::filesystem;
namespace {

nlohmann::json request_for(const char* action, const job::Config* config) {
  nlohmann::json request = {{"command", "transformers"}, {"action", action}};
  if (config != nullptr) request["settings"] = nlohmann::json::parse(job::python_settings(*config));
  return request;
}

// Only Python knows whether it needs the base model, so it is told what is wrong with that.
void describe_base_model(const ModelSource& source, nlohmann::json& request) {
  job::Config config = *source.writer();
  config.model.python = python_of(source);
  const auto record = BaseRecord::find(config, source.folder());
  if (record) request["base_config"] = record->folder().string();
  if (!config.train.init_revision.empty()) return;
  const auto checked = provide_base_model(config, {}).and_then([&](const fs::path& model) {
    return record.value_or(BaseRecord(config)).check(model);
  });
  request["settings"]["base_model_dir"] = job::base_model_dir(config).string();
  if (!checked) request["base_problem"] = checked.error().message;
  if (checked && !record) {
    fmt::print(stderr,
               "warning: without the run's folder, nothing shows that '{}' is still the model that "
               "this checkpoint was trained from\n",
               config.train.init_from);
  }
}

Result<void> ask_about_model(const ModelSource& source, const char* action,
                             const nlohmann::json& options, const std::stop_token& stop,
                             const data::PythonHelper::TakeData& take) {
  const job::Config* config = source.writer();
  if (config != nullptr && !job::is_python_model(*config)) {
    return fail(ErrorKind::invalid,
                "'{}' holds a C++ module of your own, which only its program can run; "
                "read its weights with teson.load in Python",
                source.folder().string());
  }
  nlohmann::json request = request_for(action, config);
  request["options"] = options;
  if (config != nullptr && builds_on_base_model(*config)) describe_base_model(source, request);
  TESON_TRY_VOID(
      data::PythonHelper(python_of(source), stop).call(request, source.folder().string(), take));
  return {};
}

}  // namespace

std::string python_of(const ModelSource& source) {
  // The run may come from a machine that has its Python elsewhere.
  std::string python = source.writer() != nullptr ? source.writer()->model.python : "";
  if (contains(python, '/') && ::access(python.c_str(), X_OK) != 0) python.clear();
  return python;
}

Result<void> check_causal_lm(const job::Config& config, const fs::path& folder,
                             const std::stop_token& stop) {
  TESON_TRY_VOID(data::PythonHelper(config.model.python, stop)
                     .fetch(request_for("check", &config), folder.string()));
  return {};
}

Result<std::string> convert_tokenizer(const job::Config& config, const fs::path& folder,
                                      const std::stop_token& stop) {
  return data::PythonHelper(config.model.python, stop)
      .fetch(request_for("tokenizer", &config), folder.string());
}

Result<void> generate_in_python(const ModelSource& source, const nlohmann::json& options,
                                const std::function<bool(std::int64_t)>& on_token) {
  bool is_enough = false;
  const auto take = [&](std::string_view token) -> Result<void> {
    is_enough = !on_token(std::stoll(std::string(token)));
    if (is_enough) return fail(ErrorKind::aborted, "no more tokens are wanted");
    return {};
  };
  const auto done = ask_about_model(source, "generate", options, {}, take);
  return is_enough ? Result<void>() : done;
}

Result<std::string> export_in_python(const ModelSource& source, const nlohmann::json& options,
                                     const fs::path& folder, const std::stop_token& stop) {
  nlohmann::json all = options;
  all["folder"] = folder.string();
  std::string loading;
  const auto done = ask_about_model(source, "export", all, stop, [&](std::string_view text) {
    loading += text;
    return Result<void>();
  });
  if (done) return loading;
  if (done.error().kind != ErrorKind::aborted) return fail(done.error());
  return fail(ErrorKind::aborted, "the export was interrupted; nothing of it is left");
}

}  // namespace teson::weights
