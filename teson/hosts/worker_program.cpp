#include "teson/hosts/worker_program.h"

#include <cstring>
#include <sstream>
#include <utility>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/log.h"
#include "teson/base/url.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/programs.h"
#include "teson/job/model_kind.h"

namespace teson::hosts {
namespace {
namespace fs = std::filesystem;

// As a shell finds it. Links stay as they are: by its own path a Python knows its environment.
Result<fs::path> find_program(const std::string& name, const char* key) {
  if (name.find('/') != std::string::npos) {
    if (::access(name.c_str(), X_OK) == 0) return fs::absolute(name);
  } else {
    std::istringstream folders(variable("PATH"));
    for (std::string folder; std::getline(folders, folder, ':');) {
      const fs::path path = fs::path(folder) / name;
      if (::access(path.c_str(), X_OK) == 0) return fs::absolute(path);
    }
  }
  return fail(ErrorKind::invalid,
              fmt::format("{}: expected a program, found '{}', which there is none of", key, name));
}

// Each host has its own credentials: none is sent.
std::map<std::string, std::string> storage_environment() {
  std::map<std::string, std::string> environment;
  for (const char* name : {"AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT", "AWS_REGION",
                           "AWS_DEFAULT_REGION", "AWS_PROFILE", "AWS_EC2_METADATA_DISABLED",
                           "AZURE_STORAGE_ACCOUNT_NAME"})
    if (!variable(name).empty()) environment[name] = variable(name);
  return environment;
}

}  // namespace

Result<fs::path> model_python(const job::Config& config) {
  std::string name = config.model.python;
  // A script's packages are in the environment that its user has activated, if there is one.
  const bool has_environment =
      !variable("VIRTUAL_ENV").empty() || !variable("CONDA_PREFIX").empty();
  if (config.model.module == job::transformers_module ||
      (job::is_script(config) && !has_environment))
    name = data::choose_python(name);
  if (name == "python3") name = data::installed_python(program_folder()).value_or(name);
  return find_program(name, "model.python");
}

Result<WorkerProgram> worker_program(const job::Config& config, bool is_profiled) {
  if (config.script.torchrun) {
    TESON_TRY(const fs::path python, model_python(config));
    return WorkerProgram{program_folder() / "teson", {"keeper", python.string()}, {}};
  }
  // The kernels' threads are a setting of the job, not of the shell it was started from. OpenMP
  // would bind every worker of a host to the same first core.
  std::map<std::string, std::string> environment{
      {"OMP_NUM_THREADS", fmt::format("{}", config.train.threads)}, {"OMP_PROC_BIND", "false"}};
  // Without it libtorch refuses cuBLAS where results must always have the same bits.
  if (config.train.device == job::DeviceKind::cuda)
    environment["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8";
  if (log_level() <= LogLevel::info) environment["TESON_VERBOSE"] = "1";
  if (is_url(config.checkpoint.dir) || !config.train.init_from.empty()) {
    environment.merge(storage_environment());
    environment["TESON_STORAGE_PYTHON"] = data::choose_python("");
    environment["TESON_PACKAGE_PARENT"] = data::python_package_parent();
  }
  const job::ModelKind kind = job::model_kind(config);
  const bool is_compiled = kind == job::ModelKind::python_compiled;
  if (kind == job::ModelKind::built_in || (is_compiled && job::has_corpus(config))) {
    TESON_TRY(const std::string libraries, torch_library_path());
    if (!libraries.empty()) environment["LD_LIBRARY_PATH"] = libraries;
    return WorkerProgram{program_folder() / "teson-worker", {"rank"}, std::move(environment)};
  }
  if (kind == job::ModelKind::cpp_module) {
    TESON_TRY(auto program, find_program(config.model.module, "model.module"));
    return WorkerProgram{std::move(program), {}, std::move(environment)};
  }
  WorkerProgram python{{}, {"-m", "teson.training.worker"}, std::move(environment)};
  const bool has_hooks = config.cluster.shards > 1 && config.cluster.share != job::Share::update;
  python.environment["PYTHONUNBUFFERED"] = "1";
  if (kind == job::ModelKind::script) {
    python.arguments[1] = "teson.launch.worker";
    python.environment["PYTHONHASHSEED"] = "0";  // the order of a set must be the same everywhere
    python.environment["TESON_NO_OVERLAP"] = variable("TESON_NO_OVERLAP");  // for other hosts
  } else if (has_hooks || is_profiled || config.train.device == job::DeviceKind::cuda) {
    python.arguments.emplace_back("--libtorch");
  }
  if (is_compiled) python.arguments = {"-m", "teson.training.models.export.compiled_worker"};
  TESON_TRY(python.program, model_python(config));
  if (const fs::path package = program_folder().parent_path() / "python"; fs::exists(package)) {
    const std::string others = variable("PYTHONPATH");
    python.environment["PYTHONPATH"] =
        others.empty() ? package.string() : package.string() + ':' + others;
  }
  return python;
}

WorkerProgram contained_worker_program(const job::Config& config, bool is_profiled) {
  WorkerProgram worker{"/usr/bin/env", {"teson"}, storage_environment()};
  if (log_level() <= LogLevel::info) worker.arguments.emplace_back("--verbose");
  worker.arguments.insert(worker.arguments.end(), {"worker", job::to_toml(config)});
  if (is_profiled) worker.arguments.emplace_back("--profiled");
  return worker;
}

std::map<std::string, std::string> nccl_environment(const net::Address* controller,
                                                    const std::string& interface) {
  std::map<std::string, std::string> environment;
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string name(*entry, std::strcspn(*entry, "="));
    if (name.starts_with("NCCL_") || name.starts_with("RCCL_") || name.starts_with("FI_") ||
        name.starts_with("HSA_") || name == "TESON_HOST_STAGING")
      environment[name] = variable(name.c_str());
  }
  // Any value overrides all communicators of the process: ours must not block, and vLLM's must.
  // NCCL takes an empty one as unset, and then ignores that of nccl.conf too.
  environment["NCCL_COMM_BLOCKING"] = "";
  if (controller == nullptr) {
    environment.emplace("NCCL_SOCKET_IFNAME", "lo");
    return environment;
  }
  if (!interface.empty()) environment.emplace("NCCL_SOCKET_IFNAME", "=" + interface);
  environment.emplace("NCCL_DEBUG", "WARN");  // its errors do not say why a fabric fails
  if (controller->encrypted() || !variable("TESON_TLS_CERT").empty())
    environment["TESON_HOST_STAGING"] = "1";
  return environment;
}

}  // namespace teson::hosts
