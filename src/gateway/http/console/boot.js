// Applies the theme before the first paint, and loads the module that the script element names in `data-main`.
//
// During an upgrade, a load balancer can send the page and its modules to different releases. A failed import
// therefore reloads the page once, and is reported if it fails again.
{
  const RELOADED = 'nomad.reloaded';
  const main = document.currentScript?.dataset.main;

  /**
   * Storage throws if the browser blocks site data. The page then works without it.
   * @template T
   * @param {() => T} access
   */
  const attempt = (access) => {
    try {
      return access();
    } catch {
      return undefined;
    }
  };

  /** @param {unknown} error */
  const report = (error) => {
    const notice = document.getElementById('boot');
    if (!notice) return;
    notice.className = '';
    notice.setAttribute('role', 'alert');
    notice.textContent = `The page cannot load its scripts. If an upgrade is in progress, reload it later. ${error}`;
  };

  document.documentElement.dataset.theme = attempt(() => localStorage.getItem('nomad.theme')) ?? 'system';
  document.addEventListener('DOMContentLoaded', async () => {
    try {
      await import(`./${main}`);
      attempt(() => sessionStorage.removeItem(RELOADED));
      document.getElementById('boot')?.remove();
    } catch (error) {
      const first = attempt(() => {
        const before = sessionStorage.getItem(RELOADED);
        sessionStorage.setItem(RELOADED, 'yes');
        return !before;
      });
      if (first) location.reload();
      else report(error);
    }
  });
}
