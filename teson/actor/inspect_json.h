#pragma once

// This is the public include path of actor::to_json.

#include "teson/actor/internal/inspect_json.h"
