// Just enough of NVML for TensorFlow, which lists no GPU without it: PCIe 3 x16 and no NVLink.
#include <nvml.h>

#include "common.h"
#include "settings.h"

namespace mockgpu {

API_RETURNING(const char*, nvmlErrorString) {
  return "not in the emulated NVML";
}

API(nvmlDeviceGetHandleByPciBusId_v2, Unused bus, u64* out) {
  return output(out, 1);
}

API(nvmlDeviceGetCount_v2, u32* out) {
  return output(out, integer_setting("MOCKGPU_DEVICES", 2));
}

API(nvmlDeviceGetHandleByIndex_v2, u32 index, u64* out) {
  return output(out, 1);
}

API(nvmlDeviceGetCudaComputeCapability, Unused device, int* major, int* minor) {
  int capability = integer_setting("MOCKGPU_CAPABILITY", 75);
  *major = capability / 10;
  return output(minor, capability % 10);
}

API(nvmlDeviceGetCurrPcieLinkGeneration, Unused device, u32* out) {
  return output(out, 3);
}

API(nvmlDeviceGetCurrPcieLinkWidth, Unused device, u32* out) {
  return output(out, 16);
}

API(nvmlSystemGetDriverVersion, char* out, u32 size) {
  snprintf(out, size, "575.57.08");
  return kSuccess;
}

API(nvmlDeviceGetNvLinkState, Unused device, u32 link, int* out) {
  return output(out, NVML_FEATURE_DISABLED);
}

API(nvmlDeviceGetFieldValues, Unused device, int count, nvmlFieldValue_t* fields) {
  for (int i = 0; i < count; i++) {
    fields[i].valueType = NVML_VALUE_TYPE_UNSIGNED_INT;
    fields[i].nvmlReturn = NVML_SUCCESS;
    fields[i].value = {};
  }
  return kSuccess;
}

API(nvmlDeviceGetMigMode) {
  return NVML_ERROR_NOT_SUPPORTED;
}

API(nvmlDeviceGetGpuFabricInfoV) {
  return NVML_ERROR_NOT_SUPPORTED;
}

API_NO_OP(nvmlInit_v2);
API_NO_OP(nvmlShutdown);

}  // namespace mockgpu
