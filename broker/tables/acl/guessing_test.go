package acl

import (
	"fmt"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/account"
	"peregrine/wire"
)

func TestGuessesAreLimitedByAddressAndName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := new(failures), &User{account: account.User("u")}
		try := func(source string, established account.ID, isRight bool) *wire.Error {
			return f.check(netip.MustParseAddr(source), []byte("u"), u, established, func(*User) bool { return isRight })
		}
		for i := range failureBurst + 1 {
			if err := try(fmt.Sprint("2001:db8::", i), account.None, false); err != errCredentials {
				t.Fatalf("guess %d: %v", i, err)
			}
		}
		if try("2001:db8::1", account.None, true) != ErrGuessing || try("2001:db8::1", account.User("other"), true) != ErrGuessing {
			t.Error("a right guess beyond the limit was revealed")
		}
		// One other address could share the bucket by chance.
		elsewhere := try("10.0.0.1", account.None, true) == nil || try("10.0.0.2", account.None, true) == nil
		if !elsewhere || try("2001:db8::1", u.account, true) != nil {
			t.Error("the user is locked out")
		}
		time.Sleep(failureRefillMillis * time.Millisecond)
		if err := try("2001:db8::1", account.None, true); err != nil {
			t.Error(err)
		}
	})
}

func TestOneAddressLocksNoOtherOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := new(failures), &User{account: account.User("u")}
		stranger := netip.MustParseAddr("10.0.0.1")
		for i := range 3000 {
			name := fmt.Append(nil, i)
			for f.check(stranger, name, nil, account.None, func(*User) bool { return false }) != ErrGuessing {
			}
		}
		host := stranger
		for range 1000 {
			host = host.Next()
			if err := f.check(host, []byte("u"), u, account.None, func(*User) bool { return true }); err != nil {
				t.Fatalf("%v: %v", host, err)
			}
		}
	})
}
