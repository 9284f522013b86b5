{{- $labels := include "tidepool.labels" (list . "anchor") }}
{{- $wait := int (.Values.anchor).maxWaitSeconds }}
# A host keeps one such pod on its node while it has sandboxes.
apiVersion: v1
kind: PodTemplate
metadata:
  name: {{ .Release.Name }}-anchor
  annotations: {tidepool/anchor: finalizer}
template:
  metadata:
    labels: {{ $labels }}
  spec:
    automountServiceAccountToken: false
    # As the first process of its pod, `sleep` ignores SIGTERM.
    terminationGracePeriodSeconds: {{ $wait }}
    priorityClassName: {{ quote .Values.host.priorityClassName }}
    imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
    tolerations: {{ toJson .Values.host.tolerations }}
    containers:
      - name: anchor
        image: {{ include "tidepool.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [sleep, infinity]
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
{{- if not $wait }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-anchor
spec:
  # No eviction at all. `maxUnavailable: 0` needs a controller with a number of replicas.
  minAvailable: 100000
  selector:
    matchLabels: {{ $labels }}
{{- end }}
