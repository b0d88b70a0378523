#include "apps/worker/check_exported.h"

#include <csignal>
#include <cstdio>
#include <map>

#include <ATen/ops/empty.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "apps/worker/exit_status.h"
#include "teson/base/file.h"
#include "teson/engine/exported/exported_engine.h"

namespace teson::apps {
namespace {

constexpr int does_not_compile = 3;

Result<at::Tensor> read_tensor(at::IntArrayRef sizes, at::ScalarType dtype = at::kLong) {
  at::Tensor tensor = at::empty(sizes, dtype);
  if (std::fread(tensor.mutable_data_ptr(), 1, tensor.nbytes(), stdin) == tensor.nbytes())
    return tensor;
  return fail(ErrorKind::failed, "standard input ends early");
}

Result<void> write_output(const void* data, std::size_t bytes) {
  return write_all(STDOUT_FILENO, {static_cast<const char*>(data), bytes}, "standard output");
}

Result<void> try_exported(const job::Config& config, const std::string& folder) {
  TESON_TRY(const at::Tensor dimensions, read_tensor({1}));
  TESON_TRY(const at::Tensor sizes, read_tensor({dimensions.item<std::int64_t>()}));
  TESON_TRY(const at::Tensor input, read_tensor({sizes.const_data_ptr<std::int64_t>(),
                                                 static_cast<std::size_t>(sizes.numel())}));
  std::map<std::size_t, at::Tensor> replaced;
  while (const auto header = read_tensor({2})) {
    const auto* const numbers = header->const_data_ptr<std::int64_t>();
    TESON_TRY(replaced[static_cast<std::size_t>(numbers[0])],
              read_tensor({numbers[1]}, at::kFloat));
  }
  TESON_TRY(const auto pass, engine::run_exported(config, folder, input, replaced));
  for (const double number : {pass.loss, pass.targets})
    TESON_TRY_VOID(write_output(&number, sizeof(number)));
  for (const at::Tensor& gradient : pass.gradients)
    TESON_TRY_VOID(write_output(gradient.const_data_ptr(), gradient.nbytes()));
  return {};
}

}  // namespace

int run_check_exported(const std::string& config_text, const std::string& folder,
                       const std::string& tried) {
  ::prctl(PR_SET_PDEATHSIG, SIGKILL);  // a stopped preparation kills only the parent
  const auto config = job::parse_config(config_text, "the configuration");
  if (!config) return exit_status(fail(config.error()));
  if (const auto checked = engine::check_exported(*config, folder); !checked) {
    exit_status(checked);
    return does_not_compile;
  }
  return tried.empty() ? 0 : exit_status(try_exported(*config, tried));
}

}  // namespace teson::apps
