#include "teson/controller/admin/size_request.h"

#include <algorithm>
#include <array>

#include <nlohmann/json.hpp>

#include "teson/base/json.h"

namespace teson::controller {
namespace {

constexpr std::array size_request_names = {"size", "scale", "drain", "undrain"};

}  // namespace

std::optional<Result<SizeRequest>> parse_size_request(std::string_view line) {
  const auto json = parse_json(line);
  if (!json || !json->is_object() || !json->contains("what")) return std::nullopt;
  const auto* const name = std::ranges::find_if(
      size_request_names, [&](const char* each) { return json->at("what") == each; });
  if (name == size_request_names.end()) return std::nullopt;
  SizeRequest request{static_cast<SizeRequest::What>(name - size_request_names.begin())};
  JsonFields fields(*json);
  if (request.what == SizeRequest::What::scale) {
    request.replicas = fields.whole<int>("replicas");
  } else if (request.what != SizeRequest::What::size) {
    request.host = fields.text("host");
  }
  if (json->size() > (request.what == SizeRequest::What::size ? 1 : 2))
    return fail(ErrorKind::invalid, "the request has an unknown field: docs/formats/admin.md");
  return fields.check().map([&] { return request; });
}

std::string to_json(const SizeRequest& request) {
  nlohmann::ordered_json json = {
      {"what", size_request_names.at(static_cast<std::size_t>(request.what))}};
  if (request.what == SizeRequest::What::scale) {
    json["replicas"] = request.replicas;
  } else if (request.what != SizeRequest::What::size) {
    json["host"] = request.host;
  }
  return dump_json(json);
}

Result<std::string> size_response(const Result<JobSize>& size) {
  if (!size && size.error().kind != ErrorKind::invalid) return Failure(size.error());
  if (!size) return dump_json({{"refused", size.error().message}});
  nlohmann::ordered_json json = {{"replicas", size->replicas}, {"training", size->training},
                                 {"starting", size->starting}, {"leaving", size->leaving},
                                 {"waiting", size->waiting},   {"drained", size->drained}};
  if (size->hosts_wanted > 0) json["hosts_wanted"] = size->hosts_wanted;
  return dump_json(json);
}

Result<JobSize> parse_size_response(std::string_view line) {
  TESON_TRY(const auto json, parse_json(line));
  if (!json.is_object()) return fail(ErrorKind::failed, "expected a JSON object from the job");
  JsonFields fields(json);
  if (fields.is_set("refused")) return fail(ErrorKind::invalid, fields.text("refused"));
  JobSize size{.replicas = fields.whole<int>("replicas"),
               .training = fields.whole<int>("training"),
               .starting = fields.whole<int>("starting"),
               .leaving = fields.whole<int>("leaving"),
               .waiting = fields.whole<int>("waiting"),
               .drained = fields.texts("drained")};
  TESON_TRY_VOID(fields.check());
  return size;
}

}  // namespace teson::controller
