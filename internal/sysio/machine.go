package sysio

import (
	"cmp"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"

	"github.com/klauspost/cpuid/v2"
)

// Machine describes the host, for benchmark reports and the startup log. Unknown fields are zero.
type Machine struct {
	CPU           string     `json:"cpu"`           // brand name
	LogicalCores  int        `json:"logicalCores"`  // available to this process
	PhysicalCores int        `json:"physicalCores"` // from CPUID; unreliable in a virtual machine
	CacheLine     int        `json:"cacheLine"`     // bytes
	MemoryBytes   uint64     `json:"memoryBytes"`   // of the machine, not of the process
	Kernel        string     `json:"kernel"`        // "Linux 6.18.0"
	FileSystem    string     `json:"fileSystem"`    // of the given directory, such as "ext4"
	GoVersion     string     `json:"goVersion"`
	Load          [3]float64 `json:"load"` // averages over 1, 5 and 15 minutes
}

// Fingerprint describes this machine. dir is a path on the file system of interest, or "".
func Fingerprint(dir string) Machine {
	m := Machine{
		CPU:           cpuid.CPU.BrandName,
		LogicalCores:  CPUCount(),
		PhysicalCores: cpuid.CPU.PhysicalCores,
		CacheLine:     cpuid.CPU.CacheLine,
		GoVersion:     runtime.Version(),
	}
	m.CPU = cmp.Or(m.CPU, runtime.GOARCH)
	m.Kernel, m.MemoryBytes = kernelAndMemory()
	if dir != "" {
		m.FileSystem = fileSystemName(dir)
	}
	if text, err := os.ReadFile("/proc/loadavg"); err == nil {
		_, _ = fmt.Sscanf(string(text), "%f %f %f", &m.Load[0], &m.Load[1], &m.Load[2])
	}
	return m
}

// String formats m on one line.
func (m Machine) String() string {
	parts := []string{m.CPU, fmt.Sprintf("%d cores", m.LogicalCores)}
	if m.MemoryBytes > 0 {
		parts = append(parts, fmt.Sprintf("%.1f GiB", float64(m.MemoryBytes)/(1<<30)))
	}
	known := slices.DeleteFunc([]string{m.Kernel, m.FileSystem, m.GoVersion}, func(s string) bool { return s == "" })
	parts = append(parts, known...)
	return strings.Join(parts, ", ")
}
