// Package uplot embeds the chart library uPlot for the benchmark report and the web console.
package uplot

import _ "embed"

// Script defines the global uPlot.
//
//go:embed uPlot.iife.min.js
var Script string

// Style is its style sheet.
//
//go:embed uPlot.min.css
var Style string
