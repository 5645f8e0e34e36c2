package config_test

import (
	"peregrine/cli/cmdline"
	"peregrine/internal/config"
)

func init() {
	config.Cmdline.Load = cmdline.Load
	config.Cmdline.LoadProxy = cmdline.LoadProxy
	config.Cmdline.Flags = cmdline.Flags
	config.Cmdline.ErrHelp = cmdline.ErrHelp
}
