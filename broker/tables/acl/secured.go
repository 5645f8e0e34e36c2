package acl

import (
	"fmt"
	"path/filepath"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
)

// plainMarker is the file in the store's config directory that shows that ACL 1.0 has protected the
// store. The accounts themselves are outside the store, and leave no other trace in it.
const plainMarker = "acl.plain"

// traces are the files in the store's config directory that show which key has protected the store.
// "users" is the database of Apache RocketMQ, which the first start converts to acl.json.
var traces = [...]struct{ file, key string }{
	{"acl.json", "authenticationEnabled"},
	{TierFile, "authenticationEnabled"},
	{"users", "authenticationEnabled"},
	{plainMarker, "aclEnable"},
}

// CheckStillSecured fails if a store that has needed a password would be served without one, and
// the configuration does not ask for that. An emptied broker.conf, or a start without -c, must not
// open the store. It only reads. origins is config.Report.Origins.
func CheckStillSecured(fs sysio.FS, cfg *config.Config, origins map[string]config.Origin) error {
	if cfg.Authenticates() {
		return nil
	}
	for _, trace := range traces {
		path := filepath.Join(cfg.StorePathRootDir, "config", trace.file)
		_, isStated := origins[trace.key]
		if _, err := fs.Stat(path); err == nil && !isStated {
			return fmt.Errorf("%s shows that this store has needed a password, but the configuration has no access control; "+
				"restore %s=true and the other keys of access control, or set %[2]s=false to serve the store without a password",
				path, trace.key)
		}
	}
	return nil
}

// markPlain records that ACL 1.0 protects the store whose config directory is dir.
func markPlain(fs sysio.FS, dir string) error {
	path := filepath.Join(dir, plainMarker)
	if _, err := fs.Stat(path); err == nil {
		return nil
	}
	return sysio.ReplaceWith(fs, path, sysio.FileMode, []byte("This store has been served with aclEnable=true.\n"))
}
