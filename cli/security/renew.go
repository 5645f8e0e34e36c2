package security

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"peregrine/internal/exit"
	"peregrine/internal/textfile"
)

func renewCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "renew DIR",
		Short: `Renew the server certificates that "security init" has written`,
		Long: "Sign a new server.pem for each node in DIR, with its ca.key. The names and the keys stay the same, so a\n" +
			"node needs only that file, and no restart.",
		Args: cobra.ExactArgs(1),
	}
	days := cmd.Flags().Int("days", serverDays, "the certificates are valid for `N` days")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := checkDays(*days); err != nil {
			return exit.With(exit.Usage, err)
		}
		if err := renew(cmd.OutOrStdout(), args[0], *days); err != nil {
			return exit.With(exit.Failed, err)
		}
		return nil
	}
	return cmd
}

// readAuthority returns the authority of init, if it lasts for so many days.
func readAuthority(dir string, days int) (*certificate, error) {
	certPEM, certErr := textfile.Read(filepath.Join(dir, "ca.pem"))
	keyPEM, keyErr := textfile.Read(filepath.Join(dir, "ca.key"))
	ca, err := tls.X509KeyPair(certPEM, keyPEM)
	if err = cmp.Or(certErr, keyErr, err); err != nil {
		return nil, fmt.Errorf(`reading the certificate authority: %w; name the directory of "peregrine security init"`, err)
	}
	// A certificate must not outlive its authority. Clients would refuse the certificate once the
	// authority has expired, while the expiry metric still showed the certificate's later date.
	if time.Now().AddDate(0, 0, days).After(ca.Leaf.NotAfter) {
		return nil, fmt.Errorf("the certificate authority expires on %s; pass fewer --days, and replace it by then",
			ca.Leaf.NotAfter.Format(time.DateOnly))
	}
	return &certificate{parsed: ca.Leaf, key: ca.PrivateKey}, nil
}

func renew(w io.Writer, dir string, days int) error {
	ca, err := readAuthority(dir, days)
	if err != nil {
		return err
	}
	servers, err := readServers(dir, ca.parsed)
	if err != nil {
		return err
	}
	for _, s := range servers {
		s.SerialNumber = nil // gets a new one
		der, err := certify(s.Certificate, days, s.PublicKey, ca.parsed, ca.key)
		if err != nil {
			return err
		}

		// Make the file readable by all. A certificate holds no secret, and the broker's account
		// must be able to read the file even if root has renewed it.
		err = replaceFile(s.path, 0o644, encodePEM("CERTIFICATE", der))
		if err == nil {
			err = os.Chmod(s.path, 0o644) // whatever the umask is
		}
		if err != nil {
			return err
		}
		fmt.Fprintf(w, "%s is valid until %s\n", s.path, s.NotAfter.Format(time.DateOnly))
	}
	fmt.Fprintln(w, "Copy each file to its node, which uses it within a second.")
	return nil
}

// serverFile is the server.pem of a node.
type serverFile struct {
	*x509.Certificate
	path string
}

// readServers returns at least one certificate. Each must be from the authority: a node may be able
// to write its directory, and must not get a certificate of its own making signed.
func readServers(dir string, authority *x509.Certificate) (servers []serverFile, _ error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name(), "server.pem")
		text, err := textfile.Read(path)
		if entry.Type().IsRegular() || os.IsNotExist(err) {
			continue
		} else if err != nil {
			return nil, err
		}
		parsed, err := x509.ParseCertificate(decodePEM(text))
		if err == nil {
			err = parsed.CheckSignatureFrom(authority)
		}
		if err != nil {
			return nil, fmt.Errorf("%s is not a certificate from this ca.pem: %w; move it away", path, err)
		}
		servers = append(servers, serverFile{parsed, path})
	}
	if servers == nil {
		return nil, fmt.Errorf("%s has no certificate such as n0/server.pem; copy them back from the nodes", dir)
	}
	return servers, nil
}
