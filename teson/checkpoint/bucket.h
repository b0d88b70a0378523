#pragma once

#include <filesystem>
#include <stop_token>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/error.h"
#include "teson/checkpoint/disk.h"
#include "teson/data/python_helper.h"

namespace teson::checkpoint {

/// Sends a request about `url` to python/teson/storage, which retries throttling and outages. Each
/// thread has its own child process for this. The error is `aborted` or `failed`, never `invalid`,
/// which would mean a damaged checkpoint.
Result<nlohmann::json> ask_bucket(const char* action, const std::filesystem::path& url,
                                  nlohmann::json request,
                                  const data::PythonHelper::TakeData& take = {});

/// After this stop, the calling thread's requests give up on a bucket that does not answer.
void stop_bucket_requests_with(std::stop_token stop);

/// `local`, unless `place` is a URL. In a bucket, a new file stays in memory until `sync` starts
/// its upload, and `sync_folder` waits for the thread's uploads. Renaming copies, with the manifest
/// last; removing takes a folder's contents along, with the manifest first.
Disk& disk_of(const std::filesystem::path& place, Disk& local);

}  // namespace teson::checkpoint
