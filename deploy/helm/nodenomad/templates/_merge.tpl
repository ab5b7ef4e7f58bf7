{{/*
Renders the template `nodenomad.KEY` and applies `merge.KEY` from the values to it. Takes (list $ KEY).
*/}}
{{- define "nodenomad.merged" -}}
{{- $root := first . -}}
{{- $text := include (print "nodenomad." (last .)) $root -}}
{{- with get $root.Values.merge (last .) -}}
  {{- $object := fromYaml $text -}}
  {{- include "nodenomad.mergeInto" (list $object .) -}}
  {{- toYaml $object -}}
{{- else -}}
  {{- $text -}}
{{- end -}}
{{- end -}}

{{/*
Changes the map OBJECT in place. Takes (list OBJECT CHANGES). Helm's `mergeOverwrite` replaces lists, so that adding one
volume would remove the others.
*/}}
{{- define "nodenomad.mergeInto" -}}
{{- $object := first . -}}
{{- range $key, $new := last . -}}
  {{- $old := get $object $key -}}
  {{- if and (kindIs "map" $old) (kindIs "map" $new) -}}
    {{- include "nodenomad.mergeInto" (list $old $new) -}}
  {{- else if and (kindIs "slice" $old) (kindIs "slice" $new) -}}
    {{- $replaced := list -}}
    {{- range $new -}}
      {{- if and (kindIs "map" .) .name -}}{{- $replaced = append $replaced .name -}}{{- end -}}
    {{- end -}}
    {{- $kept := list -}}
    {{- range $old -}}
      {{- if not (and (kindIs "map" .) (has .name $replaced)) -}}{{- $kept = append $kept . -}}{{- end -}}
    {{- end -}}
    {{- $_ := set $object $key (concat $kept $new) -}}
  {{- else -}}
    {{- $_ := set $object $key $new -}}
  {{- end -}}
{{- end -}}
{{- end -}}
