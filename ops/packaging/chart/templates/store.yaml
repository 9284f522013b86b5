{{- $name := printf "%s-store" .Release.Name }}
{{- $labels := include "tidepool.labels" (list . "store") }}
{{- $variable := include "tidepool.storeVariable" . }}
{{- $ordinals := until (int .Values.store.replicas) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  replicas: {{ .Values.store.replicas }}
  serviceName: {{ $name }}
  # No node is ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{ $labels }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- if kindIs "string" .Values.store.storageClass }}
        storageClassName: {{ quote .Values.store.storageClass }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.store.size }}}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.store.nodeSelector }}
      tolerations: {{ toJson .Values.store.tolerations }}
      {{- if ne (toString .Values.store.separateNodes) "false" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          {{- if .Values.store.separateZones }}
          whenUnsatisfiable: DoNotSchedule
          minDomains: 3
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector:
            matchLabels: {{ $labels }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{ $labels }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        fsGroup: 65534
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: store
          image: {{ include "tidepool.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -ec
            - |
              own=$$(printenv "{{ $variable }}_${POD_NAME##*-}_SERVICE_HOST")
              exec tidepool-store run --advertise="$own:7480" "$@"
            - sh
          args:
            - --data=/data/store
            - --listen=0.0.0.0:7480
            - --metrics-listen=0.0.0.0:9480
            - --secret=/etc/tidepool/secret/store-secret
            {{- range $ordinals }}
            - --peers=$({{ $variable }}_{{ . }}_SERVICE_HOST):7480
            {{- end }}
            {{- range .Values.store.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: store, containerPort: 7480, protocol: UDP}
            - {name: metrics, containerPort: 9480}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
          resources: {{ toJson .Values.store.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/tidepool/secret}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "tidepool.secret" . }}
            # The store never gets the key of its data.
            items: [{key: store-secret, path: store-secret}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- range $ordinals }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
spec:
  ipFamilies: [IPv4]
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - {port: 7480, protocol: UDP}
{{- end }}
