{{- if not .Values.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  annotations:
    # The store's volumes outlive `helm uninstall`, and cannot be read without it.
    helm.sh/resource-policy: keep
immutable: true
data:
  {{- range list "store-secret" "domain-key" }}
  {{ . }}: {{ get $old . | default (randBytes 32 | sha256sum | b64enc) }}
  {{- end }}
{{- end }}
