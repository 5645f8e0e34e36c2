package config

import (
	"strings"
	"testing"
)

func TestAccessControlChangesNoDefaultOfApache(t *testing.T) {
	open, _, _ := load("# no keys")
	for _, text := range []string{"aclEnable=true", "authenticationEnabled=true\nauthorizationEnabled=true"} {
		c, _, err := load(text)
		if err != nil {
			t.Fatal(err)
		}
		for _, k := range Keys() {
			isOfApache := !strings.HasPrefix(k.Name, "peregrine.")
			if isOfApache && !strings.Contains(text, k.Name) && k.Get(c) != k.Get(open) {
				t.Errorf("with %q, %s is %s, want %s", text, k.Name, k.Get(c), k.Get(open))
			}
		}
	}
}

// The files that "security init" of release 0.3.0 has written lack enableRetryTopicV2.
func TestIsolatedTenantsGetUnambiguousRetryTopics(t *testing.T) {
	if c, _, err := load("aclEnable=true\nperegrine.listingsNeedUser=true"); err != nil || !c.EnableRetryTopicV2 {
		t.Errorf("enableRetryTopicV2 is not on: %v", err)
	}
}

func TestCredentialsUnderAMisspelledKeyAreHidden(t *testing.T) {
	_, report, err := load(`initAuthenticationUsr={"username":"root","password":"hunter2"}` + "\naclEnabled=false")
	if err != nil || len(report.Unknown) != 2 || strings.Contains(report.Unknown[0].String(), "hunter2") {
		t.Errorf("%v, %v", report.Unknown, err)
	}
}

func TestAccessSettings(t *testing.T) {
	const on, user = "authenticationEnabled=true\n", `initAuthenticationUser={"username":"root","password":"hunter2"}` + "\n"
	for _, text := range []string{
		"authenticationEnable=true", on + "authorisationEnabled=true", "aclEnabled=true", "tls.server.mod=enforcing",
		"authorizationEnabled=true", on + "authenticationProvider=com.example.Provider", on + "authorizationStrategy=Stateless",
		`initAuthenticationUser={"username":"root","pasword":"hunter2"}`, "innerClientAuthenticationCredentials=hunter2",
	} {
		if _, _, err := load(text); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", text, err)
		}
	}
	for _, text := range []string{"aclEnable=true # on\n", `authenticationEnabled="true"` + "\n",
		on + "authenticationMetadataProvider=org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider\n"} {
		c, _, err := load(text + user)
		if err != nil || !c.Authenticates() {
			t.Fatalf("%s: %v", text, err)
		}
		var printed strings.Builder
		_ = c.Write(&printed, false)
		if _, password := c.InitUser(); password != "hunter2" || strings.Contains(printed.String(), password) {
			t.Errorf("%s: %s", password, printed.String())
		}
	}
}
