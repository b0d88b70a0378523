#include "teson/weights/provide_base.h"

#include <nlohmann/json.hpp>

#include "teson/base/url.h"
#include "teson/data/python_helper.h"
#include "teson/job/downloads.h"

namespace teson::weights {

bool needs_providing(const job::Config& config) {
  const std::filesystem::path source = config.train.init_from;
  std::error_code code;
  return config.train.init_revision.empty() &&
         (is_url(source) || is_regular_file(source, code) || exists(source / ".metadata", code));
}

Result<std::filesystem::path> provide_base_model(const job::Config& config,
                                                 const std::stop_token& stop) {
  if (needs_providing(config)) {
    const nlohmann::json request = {{"command", "base"},
                                    {"target", job::provided_base_model(config).string()}};
    const auto done =
        data::PythonHelper(config.model.python, stop).fetch(request, config.train.init_from);
    if (!done) return fail(with_base_model_forms(done.error()).in("train.init_from"));
  } else if (std::error_code code; std::filesystem::exists(config.train.init_from, code)) {
    // What was converted from this place before must not be used instead.
    std::filesystem::remove_all(job::provided_base_model(config), code);
  }
  return job::base_model_dir(config);
}

Error with_base_model_forms(Error error) {
  if (error.kind != ErrorKind::invalid) return error;
  error.message +=
      ". train.init_from takes a Hub name, a Hugging Face folder, a run or one of its checkpoints, "
      "a safetensors file, a state dict from torch.save, or a folder from "
      "torch.distributed.checkpoint";
  return error;
}

}  // namespace teson::weights
