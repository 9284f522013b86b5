{{- /* Refuses an upgrade that would harm the running store. It renders nothing. */}}
{{- $name := printf "%s-store" .Release.Name }}
{{- $replicas := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- $down := list }}
{{- $nodes := list }}
{{- range until $replicas }}
  {{- $podName := printf "%s-%d" $name . }}
  {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
  {{- $isReady := false }}
  {{- range dig "status" "conditions" list $pod }}
    {{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = not $pod.metadata.deletionTimestamp }}{{ end }}
  {{- end }}
  {{- if not $isReady }}{{ $down = append $down $podName }}{{ end }}
  {{- with dig "spec" "nodeName" "" $pod }}{{ $nodes = append $nodes . }}{{ end }}
{{- end }}

{{- /* A rollout begins with the last pod and waits for it, but does not look at the earlier pods.
A store without a majority has nothing to lose, and the upgrade may be its cure. */}}
{{- $overlooked := without $down (printf "%s-%d" $name (sub $replicas 1)) }}
{{- if and $overlooked (lt (mul 2 (len $down)) $replicas) (not .Values.store.upgradeWhileDegraded) }}
  {{- fail (printf "%s is not ready, and an upgrade would stop another pod of the store, which can freeze all sandboxes. Bring the pod back first, or set store.upgradeWhileDegraded=true" (first $overlooked)) }}
{{- end }}

{{- $wanted := int .Values.store.replicas }}
{{- if and $wanted (not $down) (le (mul 2 $wanted) $replicas) (not .Values.store.upgradeWhileDegraded) }}
  {{- fail (printf "%d of %d pods are no majority of the store. Drain and remove the other nodes with `tidepool node` first, and then set store.upgradeWhileDegraded=true" $wanted $replicas) }}
{{- end }}

{{- if and (kindIs "invalid" .Values.store.separateNodes) (ne (len $nodes) (len (uniq $nodes))) }}
  {{- fail (printf "pods of the store share a node (%s). Set store.separateNodes=true if they and their volumes can move to separate nodes, or else store.separateNodes=false" (join ", " $nodes)) }}
{{- end }}
