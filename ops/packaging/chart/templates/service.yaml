apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ include "tidepool.labels" (list . "host") }}
  ports:
    - {name: api, port: {{ .Values.host.ports.api }}}
    {{- with .Values.host.ports.e2b }}
    - {name: e2b, port: {{ . }}}
    {{- end }}
