# An overlay's namespace also applies to the ConfigMap that the admission policy reads.
namespace:
  - {kind: ValidatingAdmissionPolicyBinding, path: spec/paramRef/namespace}
