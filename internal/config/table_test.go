package config

import (
	"slices"
	"strings"
)

// Table renders all keys as the Markdown table of docs/reference/configuration.md.
func Table() string {
	var b strings.Builder
	b.WriteString("| key | default | values | reloadable | description |\n|---|---|---|---|---|\n")
	for _, k := range Keys() {
		reload := ""
		if k.Reload && k.Pending == "" {
			reload = "yes"
		}
		for i, cell := range []string{"`" + k.Name + "`", code(k.Default), k.values(), reload, k.meaning()} {
			if i == 0 {
				b.WriteString("|")
			}
			b.WriteString(" " + strings.ReplaceAll(cell, "|", `\|`) + " |")
		}
		b.WriteString("\n")
	}
	return b.String()
}

// DifferenceTable renders the ignored keys that clients can notice, for the same page.
func DifferenceTable() string {
	var b strings.Builder
	b.WriteString("| file | keys | what happens here |\n|---|---|---|\n")
	write := func(file string, table []difference) {
		for _, d := range table {
			for keys := range slices.Chunk(strings.Fields(d.keys), 4) {
				b.WriteString("| " + file + " | `" + strings.Join(keys, "`, `") + "` | " + d.instead + " |\n")
			}
		}
	}
	write("broker.conf", brokerDifferences)
	write("rmq-proxy.json", proxyDifferences)
	return b.String()
}

func code(text string) string {
	if text == "" {
		return ""
	}
	return "`" + text + "`"
}

func (k Key) values() string {
	switch {
	case k.Only != nil && k.Only[0] == "":
		return "empty only"
	case k.Only != nil:
		return "only " + strings.Join(k.Only, ", ")
	case k.Type == "text" && k.Values == nil:
		return "text"
	}
	text := strings.TrimPrefix(strings.TrimPrefix(k.Expect(), "an integer, "), "an integer from ")
	return strings.TrimPrefix(text, "one of ")
}

func (k Key) meaning() string {
	text := k.Doc
	if k.Pending != "" {
		text += " (not implemented: " + k.Pending + ")"
	}
	if k.Only != nil {
		text += " (" + k.Why + ")"
	}
	return text
}
