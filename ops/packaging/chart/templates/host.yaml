{{- $host := .Values.host }}
{{- $labels := include "tidepool.labels" (list . "host") }}
{{- $shared := list "netns" "tidepool-stages" "tidepool-ids" "tidepool-nat" }}
{{- $resources := deepCopy $host.resources }}
{{- with $host.sandboxMemory }}
{{- $resources = merge $resources (dict "requests" (dict "memory" .)) }}
{{- end }}
{{- $private := $host.privateRanges | default list }}
{{- if .Capabilities.APIVersions.Has "networking.k8s.io/v1/ServiceCIDR" }}
{{- range (lookup "networking.k8s.io/v1" "ServiceCIDR" "" "").items }}
{{- range .spec.cidrs }}
{{- if not (contains ":" .) }}{{ $private = append $private . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-host
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      # Sandboxes belong to the node, so that they outlive this pod.
      hostPID: true
      hostNetwork: true
      dnsPolicy: Default
      serviceAccountName: {{ .Release.Name }}-host
      terminationGracePeriodSeconds: 300
      priorityClassName: {{ quote $host.priorityClassName }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson $host.nodeSelector }}
      tolerations: {{ toJson $host.tolerations }}
      containers:
        - name: host
          image: {{ include "tidepool.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, -c, {{ .Files.Get "start-host.sh" | quote }}, sh]
          args:
            - --host-name=$(NODE_NAME)
            - --listen=$(NODE_IP):{{ $host.ports.api }}
            - --metrics-listen=$(NODE_IP):{{ $host.ports.metrics }}
            - --store-secret=/etc/tidepool/secret/store-secret
            - --domain-key=/etc/tidepool/secret/domain-key
            - --kubernetes-anchor={{ .Release.Name }}-anchor
            {{- range until (int .Values.store.replicas) }}
            - --store=$({{ include "tidepool.storeVariable" $ }}_{{ . }}_SERVICE_HOST):7480
            {{- end }}
            {{- with $host.ports.e2b }}
            - --e2b=$(NODE_IP):{{ . }}
            {{- end }}
            {{- with $host.sandboxMemory }}
            - --total-memory={{ . }}B
            {{- end }}
            {{- if ne $host.imageFetch "all" }}
            - --image-fetch={{ $host.imageFetch }}
            {{- end }}
            {{- if ne ($host.isolation | default "container") "container" }}
            - --isolation={{ $host.isolation }}
            {{- end }}
            {{- range uniq $private }}
            - --private-range={{ . }}
            {{- end }}
            {{- range $host.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: REQUIRE_CHECK, value: {{ $host.requireCheck | toString | quote }}}
            {{- range $host.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- range $name, $port := $host.ports }}
            {{- if $port }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            {{- end }}
          # There is no liveness probe, since a start waits for the store as long as that takes.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
          resources: {{ toJson $resources }}
          securityContext: {privileged: true}
          # The default would leave a file in the node's /dev.
          terminationMessagePath: /tmp/termination-log
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: secret, mountPath: /etc/tidepool/secret}
            - {name: dev, mountPath: /dev}
            - {name: shm, mountPath: /dev/shm}
            - {name: cgroups, mountPath: /sys/fs/cgroup}
            - {name: state, mountPath: /var/lib/tidepool, mountPropagation: Bidirectional}
            {{- range $shared }}
            - {name: {{ . }}, mountPath: /run/{{ . }}, mountPropagation: Bidirectional}
            {{- end }}
            {{- range $host.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: secret, secret: {secretName: {{ include "tidepool.secret" . }}, defaultMode: 256}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: shm, hostPath: {path: /dev/shm}}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup}}
        - {name: state, hostPath: {path: {{ quote $host.statePath }}, type: DirectoryOrCreate}}
        {{- range $shared }}
        - {name: {{ . }}, hostPath: {path: /run/{{ . }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- range $host.volumes }}
        - {{ toJson . }}
        {{- end }}
