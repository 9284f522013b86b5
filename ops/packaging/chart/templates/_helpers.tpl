{{/* Takes a list of the root and a component. */}}
{{- define "tidepool.labels" -}}
{{- dict "app.kubernetes.io/name" "tidepool" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson -}}
{{- end -}}

{{- define "tidepool.image" -}}
{{- printf "%s:%v" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote -}}
{{- end -}}

{{- define "tidepool.secret" -}}
{{- .Values.existingSecret | default .Release.Name | quote -}}
{{- end -}}

{{/* The kubelet gives each container the addresses of the Services in variables with this prefix.
Hosts cannot look them up: they use the node's resolvers, which their sandboxes inherit. */}}
{{- define "tidepool.storeVariable" -}}
{{- .Release.Name | upper | replace "-" "_" -}}_STORE
{{- end -}}
